//! The HTTP API: health checks, metrics and administration, modelled on Patroni's.
//!
//! Promises:
//! - authenticated-access: from other machines, only the health endpoints and the empty page can be used without the bearer token, and
//!   `/metrics` if it is configured so. On loopback, so can everything that changes nothing. What changes
//!   something, such as `POST /switchover`, and what gives out the data of a database, needs the token or the Unix
//!   socket. Only root and the socket's group can open that one (mode 0660).
//! - bounded-answer: every request is answered or refused within a known time, and the number of connections is
//!   limited. Only a stream of events has no end.
//!
//! It asks the node for everything through the traits `Engine` and `Console` of `base`, and its own trait `Applications`.
#![forbid(unsafe_code)]

mod access;
mod admin;
mod answer;
mod applications;
mod config;
mod console;
mod events;
mod health;
mod logins;
mod members;
mod metrics;
mod openapi;
mod process;
mod request;
mod routes;
mod server;
mod socket;
mod status;
mod transfer;
mod ui;
mod viewer;

#[cfg(any(test, feature = "fake"))]
#[allow(clippy::unwrap_used, clippy::missing_panics_doc)]
pub mod fake;
#[cfg(test)]
mod tests;

pub use access::{TokenFileError, read_token_now};
pub use applications::{Applications, ByteStream, Tunnel, TunnelRequest};
pub use openapi::document;
pub use server::{ApiError, Options, Serving, serve};
pub use socket::bind_socket;
pub use transfer::POSITION;
