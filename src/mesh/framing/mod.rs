//! The frames on a connection, the limit on bulk data in flight, and a rate limit for log lines about invalid frames.

pub mod frame;
pub mod log_throttle;
mod send_window;
