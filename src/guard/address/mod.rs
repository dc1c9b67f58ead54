//! The floating address, which is on the machine that runs the instance.

mod announce;
mod floating;
mod netlink;
mod probe;
mod vacancy;

pub use floating::{AddressSpec, FloatingAddress, address_bits};
pub use vacancy::Vacancy;
