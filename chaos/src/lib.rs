//! Fault injection into real clusters ([`live`]), with the history, the invariants and the report format that it shares
//! with the simulations of `bulkhead-sim`.

pub mod check;
pub mod client;
pub mod command;
pub mod counts;
pub mod history;
pub mod live;
pub mod report;
pub mod rng;
pub mod rules;
pub mod settled;
