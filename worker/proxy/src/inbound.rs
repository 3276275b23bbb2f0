//! Connections to the tasks on this node. [`authorize`] enforces the inbound policy of the task's service, and
//! [`connect`] opens the connection to the application. `http` applies the policy to each HTTP request.

pub(crate) mod application;
pub(crate) mod authorize;
pub(crate) mod connect;
pub(crate) mod datagrams;
mod http;
