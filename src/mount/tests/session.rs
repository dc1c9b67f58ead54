//! How the mount begins and ends.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::fixture::{Fixture, Python, until};
use crate::testing::config;
use crate::{Mount, MountError};
use litefs_py_commit::testing::{TIMEOUT, TestNode};

fn is_mounted(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.lines().any(|line| line.split(' ').nth(4) == path.to_str())
}

fn start(node: &TestNode, path: &Path) -> Result<Mount, MountError> {
    Mount::start(config(node, path), node.databases.clone())
}

fn mount_nobody_serves(source: &str, path: &Path) -> File {
    let device = File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
    let options = std::ffi::CString::new(options).unwrap();
    mount(source, path, "fuse", MountFlags::empty(), options.as_c_str()).unwrap();
    device
}

#[test]
fn it_unmounts_cleanly() {
    let mut fixture = Fixture::start();
    let path = fixture.node.path.clone();
    assert!(is_mounted(&path));
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = table.lines().find(|l| l.contains(path.to_str().unwrap())).unwrap();
    assert!(line.contains("- fuse.litefs-py litefs-py "), "{line}");
    fixture.sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n)");
    let mount = fixture.node.mount.take().unwrap();
    let ended = mount.ended();
    assert!(!*ended.borrow());
    mount.stop().unwrap();
    assert!(*ended.borrow());
    assert!(!is_mounted(&path));
}

/// bounded-answer: a program that keeps a file open gets ENOTCONN, and does not block the unmount.
#[test]
fn an_open_file_does_not_block_the_unmount() {
    let mut fixture = Fixture::start();
    let mut holder = Python::start();
    let opened = holder.run(&format!("f = open('{}', 'a')", fixture.file("app.db")));
    assert_eq!(opened, "");
    fixture.node.mount.take().unwrap().stop().unwrap();
    assert!(!is_mounted(&fixture.node.path));
    assert!(holder.run("print(os.pread(f.fileno(), 1, 0))").contains("ERROR"));
}

#[test]
fn a_panic_of_a_test_leaves_no_mount_behind() {
    let fixture = Fixture::without_passthrough();
    let path = fixture.node.path.clone();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
        fixture.sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n)");
        panic!("asked for by this test");
    }));
    assert!(panicked.is_err());
    assert!(!is_mounted(&path));
}

#[test]
fn a_handler_that_panics_answers_and_the_mount_goes_on() {
    let fixture = Fixture::start();
    fixture.sql("app.db", "CREATE TABLE t(n)");
    for _ in 0..4 {
        *fixture.probes.while_sizing.lock() = Some(Box::new(|| panic!("asked for by this test")));
        let error = fs::metadata(fixture.file("app.db")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
    assert_eq!(fs::read_to_string(fixture.file(".lag")).unwrap(), "0\n");
}

#[test]
fn an_external_unmount_is_noticed() {
    let mut fixture = Fixture::start();
    let ended = fixture.node.mount.as_ref().unwrap().ended();
    unmount(&fixture.node.path, UnmountFlags::empty()).unwrap();
    until("the end is noticed", || *ended.borrow());
    fixture.node.mount.take().unwrap().stop().unwrap();
}

#[test]
fn the_mount_of_a_dead_daemon_is_cleared() {
    let node = TestNode::serving();
    let directories = tempfile::tempdir().unwrap();
    let path = directories.path().join("mnt");
    fs::create_dir(&path).unwrap();
    for _ in 0..2 {
        // A mount whose device is closed is what a killed daemon leaves.
        drop(mount_nobody_serves("litefs-py", &path));
    }
    assert_eq!(fs::metadata(&path).unwrap_err().kind(), ErrorKind::NotConnected);
    let mount = start(&node, &path).unwrap();
    assert_eq!(fs::read_to_string(path.join(".lag")).unwrap(), "0\n");
    mount.stop().unwrap();
    assert!(!is_mounted(&path), "both are gone");
}

/// The daemon of the next test.
#[test]
#[ignore = "runs as the child of another test"]
fn a_daemon_to_be_killed() {
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from) else { return };
    let node = TestNode::serving();
    let mount = start(&node, &directory.join("mnt")).unwrap();
    let mut ended = mount.ended();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(ended.wait_for(|ended| *ended)).unwrap();
}

const DIRECTORY_VARIABLE: &str = "LITEFS_PY_TEST_DIRECTORY";

#[test]
fn a_killed_daemon_ends_and_its_mount_is_cleared() {
    let node = TestNode::serving();
    let directories = tempfile::tempdir().unwrap();
    let path = directories.path().join("mnt");
    fs::create_dir(&path).unwrap();
    let mut daemon = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::session::a_daemon_to_be_killed", "--ignored"])
        .envs([DIRECTORY_VARIABLE, "TMPDIR"].map(|name| (name, directories.path())))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("it has mounted", || is_mounted(&path));
    let mut application = Python::start();
    let connect =
        format!("c = sqlite3.connect('{}', isolation_level=None)", path.join("app.db").display());
    assert_eq!(application.run(&connect), "");
    let write = "c.execute('pragma journal_mode=wal'); c.execute('create table t(n)')";
    assert_eq!(application.run(write), "");
    daemon.kill().unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while daemon.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            unmount(&path, UnmountFlags::FORCE | UnmountFlags::DETACH).unwrap();
            panic!("the killed daemon did not end");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(application.run("c.execute('select * from t').fetchall()").contains("ERROR"));
    let mount = start(&node, &path).unwrap();
    assert_eq!(fs::read_to_string(path.join(".lag")).unwrap(), "0\n");
    drop(application);
    mount.stop().unwrap();
    assert!(!is_mounted(&path));
}

/// bounded-answer: our own unresponsive mount is aborted, but that of another file system is not.
#[test]
fn only_our_own_unresponsive_mount_is_aborted() {
    let node = TestNode::serving();
    let directories = tempfile::tempdir().unwrap();
    let path = directories.path().join("mnt");
    fs::create_dir(&path).unwrap();
    let _other = mount_nobody_serves("other", &path);
    assert!(matches!(start(&node, &path), Err(MountError::Unresponsive { .. })));
    unmount(&path, UnmountFlags::FORCE | UnmountFlags::DETACH).unwrap();
    let mut ours = mount_nobody_serves("litefs-py", &path);
    start(&node, &path).unwrap().stop().unwrap();
    // A program that hangs in one of its requests is released.
    let ended = ours.read(&mut vec![0; 1 << 16]);
    assert_eq!(ended.unwrap_err().raw_os_error(), Some(libc::ENODEV));
    assert!(!is_mounted(&path));
}

#[test]
fn an_unusable_mount_point_is_refused() {
    let directories = tempfile::tempdir().unwrap();
    let at = |name: &str| start(&TestNode::serving(), &directories.path().join(name));
    assert!(matches!(at("none"), Err(MountError::Missing { .. })));
    fs::write(directories.path().join("file"), "").unwrap();
    assert!(matches!(at("file"), Err(MountError::NotADirectory { .. })));
    fs::create_dir(directories.path().join("full")).unwrap();
    fs::write(directories.path().join("full/app.db"), "precious").unwrap();
    let full = at("full");
    assert!(matches!(&full, Err(MountError::NotEmpty { found, .. }) if found == "\"app.db\""));
    assert!(!full.unwrap_err().to_string().contains('\n'));
    fs::create_dir(directories.path().join("used")).unwrap();
    let first = at("used").unwrap();
    assert!(matches!(at("used"), Err(MountError::InUse { .. })));
    // The previous daemon is just exiting, and the new one waits for that.
    std::thread::scope(|threads| {
        let next = threads.spawn(|| at("used"));
        std::thread::sleep(Duration::from_millis(200));
        assert!(!next.is_finished());
        first.stop().unwrap();
        next.join().unwrap().unwrap().stop().unwrap();
    });
}

/// While nothing is mounted, no program can create a database in the mount point.
#[test]
fn the_unmounted_mount_point_is_immutable() {
    let mut fixture = Fixture::with(|config| config.immutable = true);
    fixture.sql("app.db", "CREATE TABLE t(a)");
    fixture.node.mount.take().unwrap().stop().unwrap();
    let made = std::fs::write(fixture.node.path.join("app.db"), "not replicated");
    let directory = std::fs::File::open(&fixture.node.path).unwrap();
    let cleared = rustix::fs::ioctl_setflags(&directory, rustix::fs::IFlags::empty());
    assert!(cleared.is_ok(), "this test needs a temporary directory with chattr +i: {cleared:?}");
    assert_eq!(made.unwrap_err().kind(), std::io::ErrorKind::PermissionDenied);
}
