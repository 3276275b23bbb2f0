//! Operating system services that every daemon needs: clock, entropy, sockets, DNS, logging and hardening.

pub(crate) mod dial;
pub mod environment;
pub mod external_tls;
pub mod local;
pub mod log;
pub mod net;
pub mod process;
#[cfg(feature = "simulated")]
pub mod simulated;
pub mod unary;
