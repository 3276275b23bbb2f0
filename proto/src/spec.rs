//! The rules for service specs.

pub mod validate;
