//! Users, and what stacks and services may use.

pub(crate) mod exposure;
pub(crate) mod grants;
pub(crate) mod sharing;
pub(crate) mod stack_limits;
pub(crate) mod users;
