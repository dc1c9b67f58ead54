//! Creates an LTX file of a database's pages, on the local disk. The read transaction ends before the file is sent, so
//! that a slow target holds back no checkpoint and no writer (Rule 29).

use std::fs::File;
use std::io::{self, Seek};
use std::path::PathBuf;
use std::sync::Arc;

use crate::cluster::{Cluster, Image, Version};
use crate::error::{BackupError, io_at};
use crate::layout::FileName;
use crate::scratch::unnamed_file;
use crate::storage::Target;
use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{Header, LitestreamEncoder, WalSpan, lock_page};
use litefs_py_store::PageSet;

/// Where files come from, where they are made, and where they go.
#[derive(Clone)]
pub struct Route {
    pub cluster: Arc<dyn Cluster>,
    pub scratch: PathBuf,
    pub target: Target,
}

pub struct LocalFile {
    path: String,
    file: File,
    time_ms: i64,
}

impl LocalFile {
    /// A file for the line in `directory`, with the changed pages, or with all.
    pub fn make(
        route: &Route,
        image: &dyn Image,
        directory: &str,
        name: FileName,
        changed: Option<&PageSet>,
        time_ms: i64,
    ) -> Result<Self, BackupError> {
        let Version { position, page_size, pages, .. } = image.version();
        let header = Header {
            page_size,
            commit: pages,
            min_txid: name.first,
            max_txid: name.last,
            timestamp_ms: time_ms,
            pre_apply: Checksum(0),
            node_id: position.checksum.0,
            wal: WalSpan::default(),
        };
        let count = changed.map_or(u64::from(pages), |changed| changed.iter().count() as u64);
        let all: Box<dyn Iterator<Item = u32>> = match changed {
            Some(changed) => Box::new(changed.iter()),
            None => Box::new(1..=pages),
        };
        let mut numbers = all.filter(|pgno| *pgno <= pages && *pgno != lock_page(page_size));
        let mut next_page = |page: &mut Vec<u8>| {
            numbers.next().map(|pgno| image.page(pgno, page).map(|()| pgno)).transpose()
        };
        Self::encode(route, name.path(&route.target, directory), header, count, &mut next_page)
    }

    /// A file with at most `count` pages. `next_page` fills in one after the other, and returns its number.
    pub fn encode(
        route: &Route,
        path: String,
        header: Header,
        count: u64,
        mut next_page: impl FnMut(&mut Vec<u8>) -> Result<Option<u32>, BackupError>,
    ) -> Result<Self, BackupError> {
        let file = unnamed_file(&route.scratch, count * u64::from(header.page_size))?;
        let writing = io_at("writing a file in", &route.scratch);
        let encoding = |error| writing(io::Error::other(error));
        let sealer = route.target.sealer(&path, file).map_err(&writing)?;
        let mut encoder = LitestreamEncoder::new(sealer, header).map_err(encoding)?;
        let mut page = Vec::new();
        while let Some(pgno) = next_page(&mut page)? {
            encoder.page(pgno, &page).map_err(encoding)?;
        }
        let mut file = encoder.finish().map_err(encoding)?.finish().map_err(&writing)?;
        file.rewind().map_err(&writing)?;
        Ok(Self { path, file, time_ms: header.timestamp_ms })
    }

    pub fn send(mut self, target: &Target) -> Result<(), BackupError> {
        target.storage.put(&self.path, &mut self.file, self.time_ms)
    }
}
