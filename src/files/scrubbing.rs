//! The background job that slowly reads all blocks (the files with large content) on this node's disk, to find damage.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::error::Result;
use super::tree::Tree;
use litefs_py_blocks::BlockId;

/// The scrub reads no faster than this, unless it would need longer than the longest time for all blocks.
const SCRUB_BYTES_A_SECOND: f64 = 4e6;
const SCRUB_TIME_MAX: Duration = Duration::from_hours(30 * 24);

/// The file in the directory of the drafts that has the id of the next block to be scrubbed.
const SCRUB_CURSOR: &str = "scrub-cursor";

/// The state of the scrub's rate limit.
#[derive(Default)]
pub struct Scrubber {
    /// How many bytes it may read now, and when that was computed.
    allowed_bytes: f64,
    since: Option<Instant>,
}

impl Scrubber {
    /// Reads the next blocks, so that all are read once in `interval`, or in up to 30 days if they are many. The
    /// fetcher repairs what this finds. Blocks the calling thread.
    #[expect(clippy::cast_precision_loss, reason = "it is only a rate")]
    pub fn scrub(&mut self, tree: &Tree, total_bytes: u64, interval: Duration) -> Result<()> {
        let Self { allowed_bytes, since } = self;
        let elapsed = since.replace(Instant::now()).map_or(Duration::ZERO, |since| since.elapsed());
        let bytes = total_bytes as f64;
        if bytes == 0.0 {
            return Ok(());
        }
        let rate = (bytes / interval.as_secs_f64()).min(SCRUB_BYTES_A_SECOND);
        *allowed_bytes += elapsed.as_secs_f64() * rate.max(bytes / SCRUB_TIME_MAX.as_secs_f64());
        let path = tree.directory.join(SCRUB_CURSOR);
        while *allowed_bytes > 0.0 && !tree.is_stopped() {
            let cursor = std::fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
            let ids = cursor.unwrap_or(0)..BlockId::MAX;
            let Some((published, block)) =
                tree.read(|tables| tables.blocks().with_ids(ids.clone(), 1))?.pop()
            else {
                return Ok(std::fs::write(&path, "0")?);
            };
            *allowed_bytes -= block.bytes as f64;
            std::fs::write(&path, (block.id + 1).to_string())?;
            let progress = tree.blocks.complete_up_to.load(Ordering::Acquire);
            if (1..=progress).contains(&published) {
                tree.blocks.store.scrub(&block)?;
            }
        }
        Ok(())
    }
}
