//! The floating address, which is on the machine that runs the instance.

mod announce;
mod floating;
mod netlink;

pub use floating::{AddressSpec, FloatingAddress, address_bits};
