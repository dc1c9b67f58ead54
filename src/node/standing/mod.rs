//! Every two seconds the nodes exchange their *standing*, and the settings that were changed for the whole cluster. The
//! exchange does not use the log, so earlier versions can still read that, and simply do not take part.

mod cluster_settings;
mod exchange;
mod message;
mod mount_mode;
mod room;

pub use exchange::Standings;
pub use message::StandingCall;
pub use mount_mode::{decide_mount_mode, known_mount_mode};
