//! Runs unchanged systemd units under a guard, so that they run on only one machine at a time. All functions here block
//! the calling thread.
//!
//! A drop-in makes each start of a [`Unit`] depend on a *permit*, a file that says until when this machine may run the
//! application. So neither `Restart=always` nor `systemctl start` starts it on another machine. A second drop-in, the
//! [`sandbox`], limits where it can write. [`Units`] are all units of one application, which start and stop together.
//!
//! [`directories`] finds the application's data in the units' settings, and [`Evidence`] in what their processes do.
//! [`software`] compares their packages and configuration files between the machines. [`environment`] gives other
//! commands a service's variables.

mod boot;
mod directories;
mod discovery;
mod dpkg_hook;
mod environment;
mod evidence;
mod ownership;
mod properties;
pub mod sandbox;
pub mod software;
mod unit;
mod units;

pub use directories::{create_tmpfiles, derive_places};
pub use evidence::Evidence;
pub use properties::split_unit_list;
pub use unit::{
    DropInPersistence, PERMITS, Unit, is_permitted, quote_unit_argument, quote_unit_setting,
    systemctl, write_unit_file,
};
pub use units::Units;
