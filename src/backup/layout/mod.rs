//! The layout of the files in a target.
//!
//! ```text
//! .catalog/<number>                                which lines count
//! .catalog/moments/<hour>/<time>-<index>           where all databases were at one entry of the log
//! .catalog/head                                    the newest moment
//! .catalog/handover                                the lines that the next leader may continue
//! .catalog/kept/<id>.ltx, .sums, .blocks           a copy of a database for the states that outlive the lines
//! <database>/<line>/<level>/<first>-<last>.ltx     as Litestream names them
//! <database>/<line>/sums                           the checksum of each page of the whole copy
//! .litefs-files/<line>/blocks                      the ids of the blocks that the tree had when the line began
//! .litefs-files/blocks/<id>-<hash>                 the content of a block
//! ```
//! Level 9 has the whole copy, level 0 a file for each upload, and levels 1 to 3 one for a longer time.

mod blocks;
mod catalog;
mod handover;
mod head;
mod history;
mod kept;
mod moments;
mod names;
mod old_formats;
mod record;
mod sums;

pub use blocks::{
    FirstBlocks, block_name, check_stored_block, missing_block, put_block, read_block,
    remove_blocks, stored_blocks,
};
pub use catalog::{Catalog, Drill, DrillCursor};
pub use handover::Handover;
pub use head::{HEAD_PERIOD_MS, Head};
pub use history::{History, LineRecord};
pub use kept::{
    CopyContent, KeptCopy, KeptState, Stage, find_unneeded, kept_directory, mark_damaged,
};
pub use moments::{
    HOUR_MS, Moment, MomentWriter, Passed, Positions, Search, newest_moment, remove_moments,
    time_of,
};
pub use names::{
    FileName, LEVELS, began_ms_of, files_of, header_of, new_line_name, position_after,
};
pub use sums::{differing_pages, put_sums, read_sums};
