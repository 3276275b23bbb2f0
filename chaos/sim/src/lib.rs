//! The tests of Bulkhead that link its daemons, and are therefore not packaged. `sim` runs real Raft replicas in one
//! thread, deterministically from a seed. `wire` runs complete daemons in one thread, for seconds or for years. `attack`
//! replays attacks against real clusters. The history, the invariants and the report format are those of
//! [`bulkhead_chaos`].

mod attack;
pub mod command;
mod report;
mod sim;
mod wire;

use bulkhead_chaos::{check, client, counts, history, rules, settled};
