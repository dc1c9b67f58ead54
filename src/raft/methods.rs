//! The method numbers of Raft's calls. Numbers from 64 on belong to other crates.

pub const APPEND: u8 = 1;
pub const VOTE: u8 = 2;
pub const PRE_VOTE: u8 = 3;
pub const TRANSFER: u8 = 4;
pub const READ_INDEX: u8 = 5;
pub const STANDING: u8 = 6;
