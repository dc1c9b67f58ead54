//! Requests about the content and the attributes of one entry.

use super::call::{Answer, Call, Result};
use crate::files::{FileError, Instance, NewAttributes, ROOT};
use crate::fuse::{Attributes, FileHandle, OpenFlags, Operation};

impl Call<'_> {
    pub fn on_content(&self, instance: Instance) -> Result<Answer> {
        let (files, may_wait) = (self.files, self.may_wait);
        match self.request.operation {
            Operation::GetAttributes => self.attributes(instance).map(Answer::Attributes),
            Operation::SetAttributes(wanted) if instance.file != ROOT => {
                self.set_attributes(instance, wanted)
            }
            Operation::Open { flags } => self.open(instance, flags).map(Answer::Opened),
            Operation::Read { offset, len, .. } => {
                files.read(instance, offset, len).map(Answer::Data)
            }
            Operation::Write { offset, data, flags, .. } => {
                files.write(
                    instance,
                    offset,
                    data,
                    flags.appends().then_some(self.request.number()),
                    may_wait,
                )?;
                Ok(Answer::Written(data.len() as u32))
            }
            Operation::Sync => {
                self.waits().and_then(|()| files.sync(instance)).map(|()| Answer::Done)
            }
            // The next holder of a lock must find what was written under it.
            Operation::Flush { handle, owner } => match files.flush(instance, handle.0, may_wait) {
                Err(FileError::WouldWait) => Err(FileError::WouldWait),
                flushed => {
                    self.unlock_owner(instance.file, owner).and(flushed).map(|()| Answer::Done)
                }
            },
            Operation::Release { handle, .. } => {
                if !may_wait {
                    self.unlock_handle(handle)?;
                }
                let released = files.release(instance, handle.0, may_wait);
                self.unlock_handle(handle).and(released).map(|()| Answer::Done)
            }
            Operation::GetLock(asked) => self.get_lock(instance.file, &asked),
            Operation::SetLock(asked) => self.lock_file(instance, &asked),
            _ => Ok(Answer::Flat),
        }
    }

    fn open(&self, instance: Instance, flags: OpenFlags) -> Result<FileHandle> {
        let handle = self.new_handle();
        if flags.truncates() {
            self.waits()?;
        }
        self.files.open(instance, handle.0, flags.writes())?;
        if flags.truncates()
            && let Err(error) = self.files.empty(instance)
        {
            return self.files.release(instance, handle.0, true).and(Err(error));
        }
        Ok(handle)
    }

    fn set_attributes(&self, instance: Instance, wanted: Attributes) -> Result<Answer> {
        self.waits()?;
        let files = self.files;
        match (wanted.size, wanted.handle) {
            (Some(size), Some(_)) => files.truncate(instance, size)?,
            // truncate(2): no close follows.
            (Some(size), None) => {
                let handle = self.new_handle().0;
                files.open(instance, handle, true)?;
                let done = files.truncate(instance, size).and_then(|()| files.sync(instance));
                done.and(files.release(instance, handle, true))?;
            }
            (None, _) => {}
        }
        let Attributes { mode, owner: uid, group: gid, mtime_ns, .. } = wanted;
        files.set_attributes(instance, NewAttributes { mode, uid, gid, mtime_ns })?;
        self.attributes(instance).map(Answer::Attributes)
    }
}
