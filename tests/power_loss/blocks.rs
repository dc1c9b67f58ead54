//! The blocks of large files on one node's disk.

use std::path::Path;

use litefs_py_blocks::{Block, BlockError, BlockStore, Content, GROUP_IDS};

use crate::cuts::{Effort, Notes, Subject, everywhere};

/// no-lost-ack: a block that was stored or confirmed stays, and no block is there in part.
#[test]
fn a_stored_block_survives_a_cut_at_every_operation() {
    everywhere("blocks", &Store, Effort::asked(1, 5));
}

struct Store;

/// The last one begins another directory.
fn samples() -> Vec<(Block, Content)> {
    let sample = |(id, bytes): (i64, usize)| {
        let content = Content::of_bytes(vec![id.to_le_bytes()[0] | 1; bytes]);
        (Block { id, sha256: content.sha256, bytes: bytes as u64 }, content)
    };
    [(1, 70_000), (2, 5000), (GROUP_IDS, 70_000)].map(sample).into()
}

impl Subject for Store {
    /// The id of a block that the node has acknowledged.
    type Note = i64;

    fn work(&self, directory: &Path, notes: Notes<'_, i64>) {
        let store = BlockStore::new(directory.join("blocks"));
        for (block, content) in samples() {
            store.put(&block, &content).unwrap();
            notes(block.id);
        }
    }

    fn start(&self, directory: &Path, known: &[i64], mut go_on: Option<Notes<'_, i64>>) {
        let store = BlockStore::new(directory.join("blocks"));
        for (block, content) in samples() {
            match store.read(&block) {
                Ok(read) => assert_eq!(read.chunks, content.chunks),
                Err(BlockError::Missing(_)) => assert!(!known.contains(&block.id), "{block:?}"),
                Err(error) => unreachable!("{error}"),
            }
            if let Some(notes) = &mut go_on {
                store.confirm(&block).or_else(|_| store.put(&block, &content)).unwrap();
                notes(block.id);
            }
        }
        assert!(store.damaged().is_empty(), "a block is there in part");
    }
}
