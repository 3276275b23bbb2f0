//! Tests that apply plans to the real state machine, so that every rule of `apply` is checked.

mod availability;
mod cases;
mod cluster;
mod converge;
mod crowding;
mod outages;
mod pace;
mod planned_moves;
mod rejections;
mod responses;
mod updates;
