//! Ends one epoch of an application's directory, and begins the next.

use std::sync::Arc;

use futures::future::join_all;

use super::error::Result;
use super::instance::Instance;
use super::open::OpenFile;
use super::publish::Cause;
use super::queue::Kind;
use super::state::Files;
use super::tables::{Entry, FileId, Tables};
use litefs_py_base::applications::is_within;

fn lies_in(tables: &Tables<'_>, file: FileId, directory: &str) -> Result<bool> {
    Ok(tables.entries().named(file)?.is_some()
        && is_within(&tables.entries().path(file)?, directory.as_bytes()))
}

impl Files {
    /// The files in a directory that programs on this node are writing.
    fn drafts_in(&self, directory: &str) -> Result<Vec<Arc<OpenFile>>> {
        let mut drafts = Vec::new();
        for open in self.open_files.all() {
            let is_written = {
                let state = &open.draft.lock().state;
                state.has_writer() || state.is_unpublished()
            };
            if is_written
                && self.tree.read(|tables| lies_in(tables, open.instance.file, directory))?
            {
                drafts.push(open);
            }
        }
        Ok(drafts)
    }

    /// Publishes what an instance has left behind, before its node releases the grant. A draft that fails goes to
    /// `lost+found` later.
    pub async fn publish_directory(&self, directory: &str) -> Result<()> {
        let drafts = self.drafts_in(directory)?;
        join_all(drafts.iter().map(|open| self.publisher.publish(open, Cause::Call(0)))).await;
        self.committer.commit_all().await
    }

    /// Rule 54: what is unpublished now goes to `lost+found`, and the handles that are open now never write again.
    /// Blocks.
    pub fn fence_directory(&self, directory: &str) -> Result<()> {
        for open in self.drafts_in(directory)? {
            open.draft.lock().fence();
        }
        Ok(())
    }

    /// Rule 133: a program may have a version open whose record was lost. No other one must get that for the newest.
    pub(super) fn fence_lost_versions(&self) -> Result<()> {
        if !self.tree.own_records.has_losses() {
            return Ok(());
        }
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            let is_older = |entry: Entry| entry.version < draft.state.entry.version;
            if !draft.state.is_fenced && self.tree.entry(open.instance.file)?.is_some_and(is_older)
            {
                draft.fence();
            }
        }
        Ok(())
    }

    /// Rule 54: the handles of this instance never write again.
    pub fn fence(&self, instance: Instance) -> Result<()> {
        self.open_files.get(instance).map(|open| open.draft.lock().fence())
    }

    /// Rule 55: frees all locks in a directory, in a transaction that always changes the tree. The log then refuses
    /// every transaction that a node built before it knew of the present grant, because its base is outdated.
    pub async fn begin_epoch(&self, directory: &str) -> Result<()> {
        let directory = directory.to_owned();
        let begin = move |tables: &Tables<'_>| {
            for file in tables.locks().locked_files()? {
                if lies_in(tables, file, &directory)? {
                    tables.locks().unlock_file(file)?;
                }
            }
            tables.next_number().map(drop)
        };
        self.queue.submit(Kind::Locks, begin).await?;
        self.blocking(Self::fence_lost_versions).await?;
        self.cache.until_cache_is_current().await
    }
}
