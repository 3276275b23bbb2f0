//! One module for each command.

pub(crate) mod audit;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod contexts;
pub(crate) mod copy;
pub(crate) mod dev;
pub(crate) mod docker;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod grant;
pub(crate) mod health;
pub(crate) mod host;
pub(crate) mod image;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod object;
pub(crate) mod operator;
pub(crate) mod policy;
pub(crate) mod registry;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod stack;
pub(crate) mod task;
pub(crate) mod traffic;
pub(crate) mod volume;
