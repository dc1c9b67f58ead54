//! Tests that disk space is reserved before a transaction is proposed, so that a full disk cannot fail it afterwards.

use std::os::unix::fs::{FileExt, MetadataExt};

use super::*;
use litefs_py_logic::sqlite::IndexMemory;

/// A small btrfs file system for one test.
struct Btrfs(tempfile::TempDir);

impl Btrfs {
    fn new() -> std::io::Result<Self> {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        let mounted = dir.path().join("mounted");
        fs::File::create(&image).unwrap().set_len(200 << 20).unwrap();
        fs::create_dir(&mounted).unwrap();
        run(Command::new("mkfs.btrfs").arg("-q").arg(&image))?;
        run(Command::new("mount").args(["-t", "btrfs", "-o", "loop"]).args([&image, &mounted]))?;
        Ok(Self(dir))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mounted")
    }

    /// Uses up all free space.
    fn fill(&self) {
        let file = fs::File::create(self.path().join("rest")).unwrap();
        let mut offset = 0;
        for len in [1 << 20, 4096] {
            let bytes: Vec<u8> = (0..len).map(|_| rand::random()).collect();
            while file.write_all_at(&bytes, offset).is_ok() {
                offset += len;
            }
            let _ = file.sync_all();
        }
    }
}

impl Drop for Btrfs {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(self.path()));
    }
}

fn run(command: &mut Command) -> std::io::Result<()> {
    let done = command.output().map_err(|e| std::io::Error::other(format!("{command:?}: {e}")))?;
    if done.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&done.stderr);
    Err(std::io::Error::other(format!("{command:?}: {stderr}")))
}

/// Reserved space can be written even on a full disk, both by frames of a restarted WAL and by the wal-index.
#[test]
fn reserved_space_can_be_overwritten_on_btrfs() {
    let disk = Btrfs::new().expect("this test needs root, btrfs-progs and a kernel with btrfs");
    let (store, _) = Store::open(&disk.path(), SystemTime::UNIX_EPOCH).unwrap();
    let database = store.create_empty(&name()).unwrap();
    let mut origin = Origin::wal(4096);
    let many = "INSERT INTO t SELECT randomblob(4000) FROM pragma_function_list LIMIT 100";
    database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
    let may_restart = true;
    database.append(&origin.run(many).ltx[..], entry(2), may_restart).unwrap();
    for index in 3..20 {
        if index == 6 {
            // The space of both files is now allocated.
            database.checkpoints().make_durable(entry(5), 0).unwrap();
            database.files().unwrap().wal().sync_all().unwrap();
            disk.fill();
        }
        let next = origin.run("UPDATE t SET v = randomblob(4000)");
        let may_restart = true;
        database.append(&next.ltx[..], entry(index), may_restart).unwrap();
        let view = database.wal().view().unwrap();
        view.store(0, 100, view.load(0, 100));
        database.checkpoints().run(CheckpointMode::Restart).unwrap();
    }
}

/// Space is reserved ahead, and a truncation frees it.
#[test]
fn space_is_reserved_again_after_the_wal_was_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), SystemTime::UNIX_EPOCH).unwrap();
    let database = store.create_empty(&name()).unwrap();
    let mut origin = Origin::wal(4096);
    database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
    let allocated_bytes = || database.files().unwrap().wal().metadata().unwrap().blocks() * 512;
    for index in 2..5 {
        database.reserve(4096, 2, 10).unwrap();
        assert!(allocated_bytes() >= 10 * 4096, "before entry {index}");
        let next = origin.run("INSERT INTO t VALUES (1)");
        let may_restart = true;
        database.append(&next.ltx[..], entry(index), may_restart).unwrap();
        database.checkpoints().run(CheckpointMode::Truncate).unwrap();
        assert_eq!(allocated_bytes(), 0);
    }
}
