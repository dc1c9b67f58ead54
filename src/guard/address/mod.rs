//! The floating address, which is on the machine that runs the instance, and the [`sources`] of forwarded clients.

mod announce;
mod floating;
pub(crate) mod netlink;
mod probe;
mod sources;
mod vacancy;

pub use floating::{AddressSpec, FloatingAddress, address_bits};
pub use netlink::{add_to_loopback, raise_loopback};
pub use sources::Sources;
pub use vacancy::Vacancy;
