//! What the nodes tell each other every two seconds, outside the log: their *standing*, and the settings that were
//! changed for the whole cluster. Earlier versions can read the log all the same, and simply take no part.

mod cluster_settings;
mod exchange;
mod message;
mod mount_mode;
mod room;

pub use exchange::Standings;
pub use mount_mode::{decide_mount_mode, known_mount_mode};
