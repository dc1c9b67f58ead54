//! Runs systemd units as the instance. All calls block.
//!
//! A drop-in makes each start of a [`unit`] depend on a *permit*, a file that says until when the grant holds. So
//! neither `Restart=always` nor `systemctl start` starts it on a machine without the grant. [`directories`] finds out
//! where the [`units`] of an application keep their data, and [`evidence`] what their processes show. [`software`] compares
//! their packages and settings between the machines. What systemd says about a unit is in its [`properties`]. A second
//! drop-in is their [`sandbox`].

mod directories;
mod environment;
mod evidence;
mod properties;
pub mod sandbox;
pub mod software;
mod unit;
mod units;

pub use directories::{create_tmpfiles, derive_places};
pub use evidence::Evidence;
pub use properties::words;
pub use unit::{DropIn, PERMITS, Unit, is_permitted, quoted, systemctl, word, write_unit_file};
pub use units::Units;
