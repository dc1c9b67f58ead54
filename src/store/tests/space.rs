//! Rule 7 where the file system writes elsewhere what is overwritten.

use std::os::unix::fs::FileExt;

use super::*;
use crate::sqlite::IndexMemory;

/// A small btrfs of its own.
struct Btrfs(tempfile::TempDir);

impl Btrfs {
    /// What is missing for it, if it cannot be made.
    fn new() -> Result<Self, String> {
        let dir = tempfile::tempdir().unwrap();
        let (image, mounted) = (dir.path().join("image"), dir.path().join("mounted"));
        fs::File::create(&image).unwrap().set_len(200 << 20).unwrap();
        fs::create_dir(&mounted).unwrap();
        run(Command::new("mkfs.btrfs").arg("-q").arg(&image))?;
        run(Command::new("mount").args(["-t", "btrfs", "-o", "loop"]).args([&image, &mounted]))?;
        Ok(Self(dir))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mounted")
    }

    /// Leaves nothing of its space.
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

fn run(command: &mut Command) -> Result<(), String> {
    let done = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    let said = String::from_utf8_lossy(&done.stderr);
    if done.status.success() { Ok(()) } else { Err(format!("{command:?}: {said}")) }
}

/// What was secured can be written, on a full disk, too: frames into a WAL that begins anew, and
/// the wal-index.
#[test]
fn rule_7_what_was_secured_can_be_overwritten_on_btrfs() {
    let disk = Btrfs::new().expect("this test needs root, btrfs-progs and a kernel with btrfs");
    let (store, _) = Store::open(&disk.path(), SystemTime::UNIX_EPOCH).unwrap();
    let database = store.create_slot(&name()).unwrap();
    let mut origin = Origin::new(4096, true);
    let many = "INSERT INTO t SELECT randomblob(4000) FROM pragma_function_list LIMIT 100";
    database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
    database.append(&origin.run(many).ltx[..], entry(2), true).unwrap();
    for index in 3..20 {
        if index == 6 {
            // Both files have their space.
            database.make_durable(entry(5), 0).unwrap();
            database.files().unwrap().wal().sync_all().unwrap();
            disk.fill();
        }
        let next = origin.run("UPDATE t SET v = randomblob(4000)");
        database.append(&next.ltx[..], entry(index), true).unwrap();
        let view = database.view().unwrap();
        view.store(0, 100, view.load(0, 100));
        database.checkpoint(CheckpointMode::Restart).unwrap();
    }
}
