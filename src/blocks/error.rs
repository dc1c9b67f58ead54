//! The errors of this crate.

use std::io;
use std::path::PathBuf;

use super::block::Block;

/// Why a block cannot be read, stored or fetched.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// It has not arrived yet, or it is damaged. Another node may have it.
    #[error("the block {} is missing or damaged on this node", .0.file_name())]
    Missing(Block),
    #[error(
        "the block {} is lost, because neither a quorum of the nodes nor the backup has it; let a former member that has it join again, or restore or remove its file",
        .0.file_name()
    )]
    Lost(Block),
    #[error("no node that answers has the block {}; bring the other nodes back", .0.file_name())]
    Unreachable(Block),
    #[error("{} has no room for more large files; remove some, or make room", .0.display())]
    NoRoom(PathBuf),
    #[error("no quorum of the nodes has room for more large files; remove some, or make room")]
    NoRoomOnQuorum,
    #[error("no quorum of the nodes has stored a block in time; try again")]
    NoQuorum,
    #[error("cannot read the block {} from the backup: {why}", .block.file_name())]
    Backup { block: Block, why: String },
    #[error("cannot use {}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the node is stopping")]
    Stopping,
}

/// Why nobody has provided a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// A node that does not answer may have it.
    Unreachable,
    /// The nodes lack it, and the backup cannot be read.
    BackupFails,
    /// Neither the nodes nor the backup have it.
    Lost,
}

impl BlockError {
    /// Returns why nobody has provided the block, or `None` if the error says nothing about where it is.
    pub fn absence(&self) -> Option<Absence> {
        match self {
            Self::Unreachable(_) => Some(Absence::Unreachable),
            Self::Backup { .. } => Some(Absence::BackupFails),
            Self::Lost(_) => Some(Absence::Lost),
            _ => None,
        }
    }

    pub fn is_out_of_room(&self) -> bool {
        match self {
            Self::NoRoom(_) | Self::NoRoomOnQuorum => true,
            Self::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}
