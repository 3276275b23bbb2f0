//! Connections to the tasks on this node. [`authorize`] enforces the inbound policy of the task's service, and
//! [`connect`] opens the connection to the application with a socket from the [`socket_pool`].

pub(crate) mod authorize;
pub(crate) mod connect;
pub(crate) mod socket_pool;
