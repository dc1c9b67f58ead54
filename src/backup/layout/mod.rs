//! The formats and the names of the files in a backup *target*, which is a bucket or a directory.
//!
//! Each database is stored in *lines* ([`LineInfo`]), each a full copy with the later changes. The [`Catalog`] lists
//! them. A [`Moment`] is a restore point for all databases, and a [`KeptState`] is one that outlives the lines.
//! `.litefs-files` is the *tree*, the database with the ordinary files, and *blocks* are the pieces of its large files.
//!
//! ```text
//! .catalog/<number>                                a revision of the catalog
//! .catalog/moments/<hour>/<time>-<index>           where all databases were at one entry of the log
//! .catalog/head                                    the newest moment
//! .catalog/handover                                the lines that the next leader may continue
//! .catalog/kept/<id>.ltx, .sums, .blocks           a copy of a database for the states that outlive the lines
//! <database>/<line>/<level>/<first>-<last>.ltx     as Litestream names them
//! <database>/<line>/sums                           the checksum of each page of the full copy
//! .litefs-files/<line>/blocks                      the ids of the blocks that the tree had when the line began
//! .litefs-files/blocks/<id>-<hash>                 the content of a block
//! ```
//!
//! Level 9 has the full copy, level 0 a file for each upload, and levels 1 to 3 one for a longer time.

mod blocks;
mod catalog;
mod handover;
mod head;
mod json_file;
mod kept;
mod lines;
mod litestream;
mod moment_search;
mod moments;
mod old_formats;

pub use blocks::{
    BlockManifest, block_name, check_stored_block, missing_block, put_block, read_block,
    remove_blocks, stored_blocks,
};
pub use catalog::{Catalog, DrillCursor, DrillResult};
pub use handover::Handover;
pub use head::{HEAD_PERIOD_MS, Head};
pub use kept::{
    CopyContent, KeptCopy, KeptState, Stage, find_unneeded, kept_directory, mark_damaged,
};
pub use lines::{
    BRIDGE_LEVEL, FileName, History, LEVELS, LineInfo, began_ms_of, differing_pages, files_of,
    header_of, position_after, put_sums, read_sums, unique_name,
};
pub use moment_search::{MomentSearch, SkipReason};
pub use moments::{
    HOUR_MS, Moment, MomentWriter, Positions, newest_moment_path, remove_moments, time_of,
};
