//! Copies a database to another node page by page, but only the pages that the other node lacks.
//!
//! [`send_pages`] and [`receive_pages`] are the two sides. The receiver collects the pages in a file that survives a broken
//! connection ([`partial`]). A *position* is the state of a database after one transaction: its number and a checksum.
//!
//! ```text
//! sender                                       receiver
//! Offer: the database, a checksum per page
//!                                              compares them with the pages of an earlier
//!                                              attempt, and with its own database of that name
//!                                              Missing: one bit per page
//! Round, pages, End
//!                                              RoundReceived
//! ... until a round was the last
//! ```
//!
//! While much is missing, the sender does not hold a read position in its database, so that the WAL
//! can be reset during a transfer of gigabytes. The pages of such a round may be of different
//! positions, and the next offer tells which of them have changed since. Only the last, short round
//! is read at one position.
//!
//! Pages that arrived before a connection broke are not sent again, so even a transfer over a bad link ends. The offered
//! checksums must add up to the checksum of the position, and each page must match its own. So a complete database is
//! exactly the one that the position names.

pub mod inbox;
mod page_set;
mod partial;
mod permits;
mod receive;
mod send;
#[cfg(test)]
mod tests;

pub use partial::clean;
pub use permits::{ReceivePermit, ReceivePermits};
pub use receive::receive_pages;
pub use send::send_pages;
