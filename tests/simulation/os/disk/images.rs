//! Copies and replaces whole disks.

use std::path::{Path, PathBuf};

use super::Disk;

impl Disk {
    /// Copies a node's disk at one moment, as a hypervisor does. The image has all writes, synced or not.
    pub fn take_image(&mut self, node: usize) -> PathBuf {
        let directory = self.directory_of(node);
        let image = self.grave();
        self.quietly(|| copy(&directory, &image));
        image
    }

    /// Gives a machine that is off a copy of this image.
    pub fn put_back(&mut self, node: usize, image: &Path) {
        let directory = self.take_out(node);
        self.quietly(|| copy(image, &directory));
    }

    /// Gives a machine that is off an empty disk.
    pub fn wipe(&mut self, node: usize) {
        let directory = self.take_out(node);
        self.quietly(|| super::format(&directory));
    }

    /// Returns the path at which the disk was.
    fn take_out(&mut self, node: usize) -> PathBuf {
        self.files.retain(|_, file| file.node != node);
        self.names.retain(|name| name.node != node);
        let directory = self.directory_of(node);
        let grave = self.grave();
        if directory.exists() {
            self.quietly(|| std::fs::rename(&directory, grave).unwrap());
        }
        directory
    }

    pub(super) fn directory_of(&self, node: usize) -> PathBuf {
        self.base.join(format!("n{node}"))
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
