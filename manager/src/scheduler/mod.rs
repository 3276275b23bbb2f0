//! Which node a task runs on: a pure decision over one state.
//!
//! Every filter that refuses a node says why, and the reasons stay with the task, so "pending" is never a riddle.
//! Nothing here reads a clock or draws a random number. What a pass stands on is a [`Board`], which its owner keeps.

mod board;
mod choice;
mod draft;
mod explain;
mod filter;
mod grants;
mod placement;
mod priority;
pub(crate) mod rebalance;
mod refusal;
mod room;
mod rooms;
mod volumes;

pub(crate) use board::{Board, is_waiting};
pub(crate) use explain::explain;
pub(crate) use filter::{Request, is_alike};
pub(crate) use placement::plan;
pub(crate) use volumes::{SLOT, may_use};

#[cfg(test)]
mod tests;
