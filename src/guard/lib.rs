//! The guard, `litefs-py run`: it runs an application on this machine for as long as the cluster grants that.
//!
//! After the checks of [`preflight`], the main loop in [`run`](mod@run) serves one grant after the other.
//! [`heartbeat`] reports to the node, and so gets and renews the grant. [`supervisor`] starts and stops the instance,
//! and holds the floating [`address`], while a [`monitor`] checks its [`health`]. The instance runs below a [`watchdog`], a
//! second process that kills it if the guard dies or freezes. [`forwarder`] forwards the connections of clients to wherever
//! the instance runs. The ports belong to the [`station`], which outlasts a definition, and [`holding`] keeps all
//! other clients from an instance that is on trial. A stop waits for open requests, with the help of [`drain`]. The watchdog also lets root [`exec`] a command in what is [`running`].
//!
//! The [`payload`] is a command, some [`systemd`] units or a [`compose`] project, with the [`places`] where it keeps its
//! data. Those appear at their [`usual_paths`], and belong to the same [`owners`] on each machine. Its
//! [`confinement`] keeps it from writing elsewhere. The [`inspector`] reports
//! which [`needs`] the machine does not meet, and what a failover would lose. The crate `applications` defines an
//! application for all machines, with its [`options`] and an [`observation`] of how it ran. The [`mode`] says whether a guard
//! has such a definition.
//!
//! A [`survey`] finds where else it keeps something, and the guard reports what would be [`left_behind`]. A standby has the
//! same [`parents`] above the usual paths, and the same [`programs`].
//!
//! An application may also run on every machine at once. Each guard then has a grant, which it keeps while its definition is
//! [replaced](replacement), and the first instance of a release follows its [`release_command`]. Each start checks
//! that [`sharing`] the directory does no harm.
//!
//! A clone runs beside its original, in [`isolation`].
//!
//! The guard decides nothing about data. The log refuses the writes of an instance that has lost its grant, whatever
//! the guard does (one-instance).
//!
//! It reaches its node through the trait [`Node`], which `cli` implements.

pub mod accounts;
pub mod address;
pub mod app_version;
mod blocking;
mod cgroup;
mod clock;
pub mod compose;
pub mod confinement;
mod drain;
pub mod error;
pub mod exec;
mod forwarder;
pub mod gaps;
pub mod health;
mod heartbeat;
pub mod holding;
pub mod incomplete_copy;
mod inspector;
mod instance;
pub mod isolation;
mod left_behind;
pub mod mode;
mod monitor;
pub mod needs;
mod node;
pub mod observation;
pub mod options;
mod output_gate;
pub mod owners;
pub mod parents;
pub mod paths;
pub mod payload;
pub mod places;
mod preflight;
mod processes;
pub mod programs;
mod proof;
mod release_command;
mod replacement;
mod restarts;
mod run;
mod running;
pub mod settings;
pub mod sharing;
mod signals;
mod station;
mod supervisor;
pub mod survey;
pub mod systemd;
pub mod tool;
pub mod tree;
pub mod usual_paths;
mod watchdog;

pub use accounts::User;
pub use address::address_bits;
pub use confinement::launch::Launch;
pub use error::GuardError;
pub use health::STEADY_TIME;
pub use heartbeat::one_line;
pub use instance::clean_up;
pub use isolation::{Isolation, Outbound};
pub use mode::Mode;
pub use needs::Need;
pub use node::Node;
pub use observation::{Observed, list};
pub use options::{Arity, OptionTexts, Options, OptionsError};
pub use paths::is_mounted;
pub use payload::{Kind, Payload};
pub use places::{Choices, Place, belongs_to_the_machine, normalize};
pub use preflight::check_address;
pub use release_command::ReleaseCommand;
pub use run::{Departure, run};
pub use running::Running;
pub use settings::{Installed, Settings, Workload, WriteBehind};
pub use station::Station;
pub use systemd::{Unit, Units, is_permitted, systemctl};
pub use tree::{Extent, remove_all, remove_directory};
pub use usual_paths::ASIDE_SUFFIX;
pub use watchdog::{Task, run as run_watchdog};
