//! Establishes one connection between two nodes: [`socket`] makes the TCP connection, and [`handshake`] runs TLS and the
//! exchange in which both nodes identify themselves. The connection then carries frames.

pub mod handshake;
pub mod socket;
