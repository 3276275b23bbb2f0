//! Authorization of every request, and the audit records of denied ones.

pub mod audit;
pub mod authz;
pub(crate) mod departure;
pub(crate) mod users;
pub(crate) mod visibility;
