//! The former names of methods that parts of [`Files`] have now.

use std::collections::BTreeSet;
use std::time::Duration;

use super::error::Result;
use super::{
    BlockRows, Entry, FileId, Files, Found, Instance, NewAttributes, NewEntry, Opener, Renaming,
    Stat, Writing,
};
use litefs_py_base::members::FilesUpgrade;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_blocks::BlockId;

impl Files {
    #[deprecated(note = "retention.outdate_sent_blocks")]
    pub async fn outdate_sent_blocks(&self) -> Result<()> {
        self.retention.outdate_sent_blocks().await
    }

    #[deprecated(note = "writeback.unpublished")]
    pub fn unpublished(&self) -> Vec<String> {
        self.writeback.unpublished()
    }

    #[deprecated(note = "writeback.unpublished_age")]
    pub fn unpublished_age(&self) -> Duration {
        self.writeback.unpublished_age()
    }

    #[deprecated(note = "retention.adopt_blocks")]
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        self.retention.adopt_blocks(id).await
    }

    #[deprecated(note = "database_entries.is_in_the_way")]
    pub fn is_in_the_way(&self, database: &DatabaseName) -> Result<bool> {
        self.database_entries.is_in_the_way(database)
    }

    #[deprecated(note = "writeback.write_back_all")]
    pub fn write_back_all(&self) {
        self.writeback.write_back_all();
    }

    #[deprecated(note = "retention.block_rows")]
    pub fn block_rows(&self, published_after: Option<i64>) -> Result<Option<BlockRows>> {
        self.retention.block_rows(published_after)
    }

    #[deprecated(note = "retention.expiry")]
    pub fn expiry(&self) -> Duration {
        self.retention.expiry()
    }

    #[deprecated(note = "retention.has_block")]
    pub fn has_block(&self, id: BlockId) -> Result<bool> {
        self.retention.has_block(id)
    }

    #[deprecated(note = "epochs.publish_directory")]
    pub async fn publish_directory(&self, directory: &str) -> Result<()> {
        self.epochs.publish_directory(directory).await
    }

    #[deprecated(note = "epochs.fence_directory")]
    pub fn fence_directory(&self, directory: &str) -> Result<()> {
        self.epochs.fence_directory(directory)
    }

    #[deprecated(note = "epochs.begin_epoch")]
    pub async fn begin_epoch(&self, directory: &str) -> Result<()> {
        self.epochs.begin_epoch(directory).await
    }

    #[deprecated(note = "retention.last_published")]
    pub fn last_published(&self) -> Result<Option<i64>> {
        self.retention.last_published()
    }

    #[deprecated(note = "retention.announce_voters")]
    pub async fn announce_voters(&self, voters: &BTreeSet<NodeId>) -> Result<Option<i64>> {
        self.retention.announce_voters(voters).await
    }

    #[deprecated(note = "retention.settle_voters")]
    pub async fn settle_voters(&self, voters: &BTreeSet<NodeId>) -> Result<()> {
        self.retention.settle_voters(voters).await
    }

    #[deprecated(note = "packer.upgrade")]
    pub async fn upgrade(&self) -> Result<FilesUpgrade> {
        self.packer.upgrade().await
    }

    #[deprecated(note = "names.list")]
    pub fn list(&self, folder: FileId) -> Result<(Vec<Entry>, Vec<DatabaseName>)> {
        self.names.list(folder)
    }

    #[deprecated(note = "content.read")]
    pub async fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Vec<u8>> {
        self.content.read(instance, offset, len).await
    }

    #[deprecated(note = "names.remove")]
    pub async fn remove(&self, parent: FileId, name: &[u8], as_folder: bool) -> Result<()> {
        self.names.remove(parent, name, as_folder).await
    }

    #[deprecated(note = "names.rename")]
    pub async fn rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        how: Renaming,
        caller: (u32, u32),
    ) -> Result<()> {
        self.names.rename(from, to, how, caller).await
    }

    #[deprecated(note = "names.sync_folder")]
    pub async fn sync_folder(&self, folder: FileId) -> Result<()> {
        self.names.sync_folder(folder).await
    }

    #[deprecated(note = "content.write")]
    pub async fn write(
        &self,
        instance: Instance,
        offset: u64,
        bytes: &[u8],
        how: Writing,
        thread: u32,
    ) -> Result<()> {
        self.content.write(instance, offset, bytes, how, thread).await
    }

    #[deprecated(note = "creator.create_ahead")]
    pub async fn create_ahead(
        &self,
        name: (FileId, &[u8]),
        new: &NewEntry,
        user: (u64, Opener),
        thread: u32,
    ) -> Result<Option<Instance>> {
        self.creator.create_ahead(name, new, user, thread).await
    }

    #[deprecated(note = "names.make")]
    pub async fn make(&self, parent: FileId, name: &[u8], new: NewEntry) -> Result<Entry> {
        self.names.make(parent, name, new).await
    }

    #[deprecated(note = "content.open")]
    pub fn open(
        &self,
        instance: Instance,
        handle: u64,
        writes: bool,
        opener: Opener,
    ) -> Result<()> {
        self.content.open(instance, handle, writes, opener)
    }

    #[deprecated(note = "content.flush")]
    pub async fn flush(&self, instance: Instance, handle: u64, thread: u32) -> Result<()> {
        self.content.flush(instance, handle, thread).await
    }

    #[deprecated(note = "content.release")]
    pub async fn release(&self, instance: Instance, handle: u64) -> Result<()> {
        self.content.release(instance, handle).await
    }

    #[deprecated(note = "content.sync")]
    pub async fn sync(&self, instance: Instance, thread: u32) -> Result<()> {
        self.content.sync(instance, thread).await
    }

    #[deprecated(note = "database_entries.make_folder_of")]
    pub fn make_folder_of(&self, database: &DatabaseName) -> Result<()> {
        self.database_entries.make_folder_of(database)
    }

    #[deprecated(note = "content.truncate")]
    pub async fn truncate(&self, instance: Instance, size: u64, thread: u32) -> Result<()> {
        self.content.truncate(instance, size, thread).await
    }

    #[deprecated(note = "content.empty")]
    pub async fn empty(&self, instance: Instance, thread: u32) -> Result<()> {
        self.content.empty(instance, thread).await
    }

    #[deprecated(note = "attributes.stat")]
    pub fn stat(&self, instance: Instance) -> Result<Stat> {
        self.attributes.stat(instance)
    }

    #[deprecated(note = "names.find")]
    pub fn find(&self, parent: FileId, name: &[u8]) -> Result<Found> {
        self.names.find(parent, name)
    }

    #[deprecated(note = "attributes.set_attributes")]
    pub async fn set_attributes(&self, instance: Instance, new: NewAttributes) -> Result<()> {
        self.attributes.set_attributes(instance, new).await
    }
}
