//! Fault injection and invariant checking at three levels, which share one history, one set of invariants and
//! one report format. `sim` runs real Raft replicas in one thread, deterministically from a seed. `wire`
//! runs complete daemons in one thread. [`live`] injects faults into real clusters. In addition, `attack`
//! replays attacks against real clusters.

mod attack;
pub mod check;
mod client;
pub mod command;
mod counts;
mod history;
pub mod live;
mod report;
mod rules;
mod settled;
mod sim;
mod wire;
