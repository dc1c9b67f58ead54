//! The HTTP API of a node, with health checks, metrics and administration, modelled on Patroni's. It also has the
//! client.
//!
//! Each request is declared once, above its handler, with the macro of [`request`]. From those declarations come the
//! router of the [`server`], the [`openapi`] description, and the typed [`requests`] that the commands send with a
//! [`Client`]. A request passes [`access`], is decoded by [`context`] and [`field`], and reaches its handler. That asks
//! the node through the traits [`Engine`], [`Console`] and [`Applications`], and [`viewer`] removes what the client may
//! not learn.
//!
//! The API keeps two promises:
//!
//! - authenticated-access: from other machines, only the health endpoints and the empty page can be used without the
//!   bearer token, and `/metrics` if it is configured so. On loopback, so can everything that changes nothing. What
//!   changes something, such as `POST /switchover`, and what gives out the data of a database, needs the token or the
//!   Unix socket. Only root and the socket's group can open that one (mode 0660).
//! - bounded-answer: every request is answered or refused within a known time, and the number of connections is
//!   limited. Only a stream of events has no end.
#![forbid(unsafe_code)]
#![allow(clippy::unused_async, reason = "all handlers are asynchronous")]

mod access;
mod admin;
mod applications;
mod client;
mod config;
mod console;
mod context;
mod events;
mod field;
mod health;
mod members;
mod metrics;
mod node;
mod openapi;
mod request;
mod server;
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
pub use client::{Address, Client, ClientError, READ_TIMEOUT, Received};
pub use node::{Applications, ByteStream, Console, Engine, Tunnel, TunnelRequest};
pub use openapi::document;
pub use request::{Request, Upgraded};
pub use server::{ApiError, Options, Serving, bind_socket, serve};

/// The requests of the API, with the types of their fields.
pub mod requests {
    pub use axum::Json;

    pub use crate::access::declared::*;
    pub use crate::admin::{CheckBody, SwitchoverBody, declared::*};
    pub use crate::applications::{MoveBody, StartBody, declared::*};
    pub use crate::config::{ConfigPatch, declared::*};
    pub use crate::console::declared::*;
    pub use crate::events::declared::*;
    pub use crate::field::Timeout;
    pub use crate::health::declared::*;
    pub use crate::members::{AddBody, AddressBody, TokenBody, WitnessBody, declared::*};
    pub use crate::metrics::declared::*;
    pub use crate::openapi::declared::*;
    pub use crate::status::declared::*;
    pub use crate::transfer::{BeginBody, POSITION, SqliteFile, declared::*};
    pub use crate::ui::declared::*;
}
