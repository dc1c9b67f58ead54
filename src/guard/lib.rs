//! The *guard* (`litefs-py run`) is the process that supervises one application on one machine. Every machine has a
//! guard, but the application must normally run on only one of them. The cluster's leader chooses that machine by
//! giving it a *grant*: a numbered permission that expires unless it is renewed. The number is the grant's *epoch*, and
//! the application's processes on one machine are an *instance*. A machine that could take over is a *standby*.
//!
//! # Running the application
//!
//! - [`run`](mod@run) is the main loop. It checks the [`settings`], and then serves one grant after the other.
//! - [`heartbeat`] reports to the [`Node`], the litefs-py daemon on this machine, and so gets and renews the grant.
//! - [`supervisor`] starts and stops the [`instance`] during one grant, while a [`monitor`] checks its [`health`].
//! - [`watchdog`] is a second process above the instance, which kills it when the grant expires, even if the guard is
//!   dead or frozen. It also lets root [`exec`] a command inside the [`running`] instance.
//! - [`inspector`] keeps checking that the machine has what the application [`needs`], including a version
//!   ([`app_version`], [`programs`]) that is not older than the data, and reports what a failover would leave behind
//!   ([`left_behind`], [`survey`]).
//!
//! # Clients
//!
//! - [`address`] manages the floating IP address, which follows the application from machine to machine.
//! - [`forwarder`] accepts TCP connections on every machine and relays them to the instance. Its ports belong to the
//!   [`GuardProcess`], so they stay open during an update.
//! - [`holding`] keeps all clients from a new release until it has passed its first health check. Before a planned
//!   stop, [`drain`] finds the requests that are still open.
//!
//! # The application and its data
//!
//! - The [`payload`] is what the guard runs: a command, some [`systemd`] units or a Docker [`compose`] project.
//! - Its [`places`] are the directories that are kept on the replicated mount. They are bind-mounted at their
//!   [`usual_paths`], and have the same [`owners`] and [`parents`] on each machine. [`confinement`] keeps the
//!   application from writing anywhere else.
//! - `litefs-py app add` (the crate `applications`) stores a *definition* of the application for all machines, with its
//!   [`options`] and an [`observation`] of how it ran. The [`mode`] says whether a guard has such a definition.
//! - A *clone* is a copy for tests. It runs beside its original, in [`isolation`].
//!
//! With `--every-machine`, all machines have a grant and an instance at once. A guard then keeps its grant while its
//! definition is replaced, the first instance of a release waits for the [`release_command`], and each start checks
//! that [`sharing`] the directory does no harm.
//!
//! The safety of the data does not depend on the guard. The Raft log refuses the writes of an instance that has lost
//! its grant, whatever the guard does (the promise `one-instance`: only one instance at a time can write).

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
mod guard_process;
pub mod health;
mod heartbeat;
pub mod holding;
pub mod incomplete_copy;
mod inspector;
mod instance;
pub mod isolation;
mod kept_grant;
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
mod processes;
pub mod programs;
mod release_command;
mod restarts;
mod run;
mod running;
pub mod settings;
pub mod sharing;
mod signals;
mod start_preparation;
mod supervisor;
pub mod survey;
pub mod systemd;
pub mod tool;
pub mod tree;
pub mod usual_paths;
mod watchdog;

pub use accounts::User;
pub use address::address_bits;
pub use confinement::Launch;
pub use error::GuardError;
pub use guard_process::GuardProcess;
pub use health::STEADY_TIME;
pub use heartbeat::one_line;
pub use isolation::{Isolation, Outbound};
pub use mode::Mode;
pub use needs::Need;
pub use node::Node;
pub use observation::{Observed, list};
pub use options::{Arity, OptionTexts, Options, OptionsError};
pub use paths::is_mounted;
pub use payload::{Payload, PayloadKind};
pub use places::{Choices, Place, is_machine_specific, normalize};
pub use release_command::ReleaseCommand;
pub use run::{GuardExit, check_address, run};
pub use running::RunningInstance;
pub use settings::{InstalledDefinition, Settings, Workload, WriteBehind};
pub use start_preparation::clean_up;
pub use systemd::{Unit, Units, is_permitted, systemctl};
pub use tree::{TreeSize, remove_all, remove_directory};
pub use usual_paths::ASIDE_SUFFIX;
pub use watchdog::{Task, run as run_watchdog};
