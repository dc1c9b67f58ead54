//! Manages the IP addresses by which clients reach an application.
//!
//! - A [`FloatingAddress`] is on the machine that runs the application, and moves with it. [`AddressConflict`] keeps a
//!   guard from taking one that another machine of the network is using.
//! - [`Sources`] prepares the source addresses from which forwarded clients are connected to the application.
//! - [`neighbours`] speaks ARP and neighbour discovery, and [`netlink`] makes the requests to the kernel.

mod conflict;
mod floating;
mod neighbours;
pub(crate) mod netlink;
mod sources;

pub use conflict::AddressConflict;
pub use floating::{AddressSpec, FloatingAddress, address_bits};
pub use netlink::{add_to_loopback, raise_loopback};
pub use sources::Sources;
