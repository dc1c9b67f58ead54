//! The answer to SYNCFS. The tests ask for it themselves, because kernels before 7.4 never do.

use std::fs::File;
use std::io::Write;
use std::sync::atomic::Ordering;

use super::fixture::{Fixture, until};

/// Returns the error number of the sync, and the size of the file `log` that the cluster has afterwards.
fn sync(fixture: &Fixture) -> (Option<i32>, Option<u64>) {
    let files = &fixture.node.mount.as_ref().unwrap().files;
    let synced = fixture.node.runtime.block_on(files.syncer.sync_all(0));
    (synced.err().map(|error| error.errno()), files.entry_at(b"log").unwrap().map(|it| it.size))
}

#[test]
fn a_sync_waits_for_open_files_but_not_for_a_quorum_to_return() {
    let fixture = Fixture::start();
    let set_quorum = |has_one: bool| {
        fixture.node.group.in_touch.store(has_one, Ordering::SeqCst);
        fixture.node.group.log.faults.lock().lacks_quorum = !has_one;
    };
    let mut log = File::create(fixture.file("log")).unwrap();
    log.write_all(b"one").unwrap();
    assert_eq!(sync(&fixture), (None, Some(3)));

    set_quorum(false);
    assert_eq!(sync(&fixture), (None, Some(3)), "there is nothing to wait for");
    log.write_all(b"two").unwrap();
    let without_quorum = sync(&fixture);
    set_quorum(true);
    assert_eq!(without_quorum, (Some(libc::EIO), Some(3)));
    until("a sync with the quorum", || sync(&fixture) == (None, Some(6)));
}
