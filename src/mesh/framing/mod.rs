//! The frames on a connection, and a rate limit for log lines about invalid ones.

pub mod frame;
pub mod log_throttle;
