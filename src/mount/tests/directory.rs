//! What the mount shows of databases, and what it refuses.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::fixture::{Fixture, Python, until};
use litefs_py_base::NodeId;
use litefs_py_commit::file_api::{DatabaseFiles, Databases, FileKind};
use litefs_py_commit::testing::{answer, name};

fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> i32 {
    result.unwrap_err().raw_os_error().unwrap()
}

fn names(fixture: &Fixture) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(&fixture.node.path)
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Deletes a database past the mount, as another node would.
fn delete(databases: &dyn Databases, database: &str) {
    answer(|reply| databases.unlink(&name(database), 0, reply)).unwrap();
    until("it is deleted", || databases.get(&name(database)).is_none());
}

#[test]
fn the_directory_lists_what_is_there() {
    // The node switches each unused database to WAL mode, at a time of its own choice.
    let names = |fixture: &Fixture| {
        let mut all = names(fixture);
        all.retain(|name| !name.ends_with("-wal") && !name.ends_with("-shm"));
        all
    };
    let fixture = Fixture::start();
    assert_eq!(names(&fixture), [".lag"]);
    fixture.node.commit(&name("b.db"), "CREATE TABLE t(n)");
    let mut writer = Python::start();
    let path = fixture.file("a.db");
    writer.run(&format!("c = sqlite3.connect('{path}', check_same_thread=False)"));
    let begin = "import threading; t = threading.Thread(target=c.executescript, \
                 args=['begin; create table t(n)']); t.start(); t.join()";
    assert_eq!(writer.run(begin), "");
    // FUSE names the thread that has made the journal.
    assert_eq!(fixture.probes.creator.load(Ordering::SeqCst), writer.id());
    let all = [".lag", "a.db", "a.db-journal", "a.db-pos", "b.db", "b.db-pos"];
    assert_eq!(names(&fixture), all);
    // The listing needs more than one READDIR.
    for n in 0..200 {
        fixture.node.commit(&name(&format!("{n:0100}.db")), "CREATE TABLE t(n)");
    }
    assert_eq!(names(&fixture).len(), 200 * 2 + all.len());
    for n in 0..200 {
        delete(&*fixture.node.databases, &format!("{n:0100}.db"));
    }
    assert_eq!(names(&fixture), all);
    fixture.node.group.log.elect(NodeId(2));
    let all = names(&fixture);
    assert_eq!(all[..2], [".lag", ".primary"]);
    let numbers: std::collections::BTreeSet<_> =
        all.iter().map(|name| fs::metadata(fixture.file(name)).unwrap().ino()).collect();
    assert_eq!(numbers.len(), all.len(), "each has its own number");
}

#[test]
fn position_primary_and_lag_files_match_litefs() {
    let fixture = Fixture::start();
    let checksum =
        fixture.node.commit(&name("app.db"), "CREATE TABLE t(n)").store().position().checksum;
    let read = |name: &str| fs::read_to_string(fixture.file(name));
    assert_eq!(read("app.db-pos").unwrap(), format!("0000000000000001/{:016x}\n", checksum.0));
    assert_eq!(read(".lag").unwrap(), "0\n");
    assert_eq!(read(".primary").unwrap_err().kind(), ErrorKind::NotFound);
    fixture.node.group.log.elect(NodeId(2));
    fixture.probes.lag_ms.store(1234, Ordering::SeqCst);
    assert_eq!(read(".primary").unwrap(), "n2\n");
    assert_eq!(read(".lag").unwrap(), "1234\n");
    assert_eq!(fs::metadata(fixture.file(".lag")).unwrap().len(), 5);
    // A file that stays open gets new content when it is read from the beginning.
    let mut lag = File::open(fixture.file(".lag")).unwrap();
    for ms in [7, 123_456] {
        fixture.probes.lag_ms.store(ms, Ordering::SeqCst);
        let mut text = String::new();
        lag.rewind().unwrap();
        lag.read_to_string(&mut text).unwrap();
        assert_eq!(text, format!("{ms}\n"));
    }
    for name in [".lag", ".primary", "app.db-pos"] {
        let open = File::options().write(true).open(fixture.file(name));
        assert_eq!(errno(open), libc::EACCES, "{name}");
        assert_eq!(fs::metadata(fixture.file(name)).unwrap().mode() & 0o7777, 0o440, "{name}");
    }
    assert_eq!(errno(fs::remove_file(fixture.file(".lag"))), libc::EPERM);
}

#[test]
fn invalid_names_are_refused() {
    let fixture = Fixture::start();
    fixture.sql("app.db", "CREATE TABLE t(n)");
    let create = |name: &str| errno(File::create(fixture.file(name)));
    assert_eq!(create("app.db-mj0A1B2C9FF"), libc::EPERM);
    assert_eq!(create(".litefs-files"), libc::EPERM);
    assert_eq!(create(&"x".repeat(256)), libc::ENAMETOOLONG);
    assert_eq!(create("app.db/x"), libc::ENOTDIR);
    assert_eq!(errno(File::create_new(fixture.file("app.db"))), libc::EEXIST);
    assert_eq!(errno(fs::metadata(fixture.file("app.db-journal"))), libc::ENOENT);
}

#[test]
fn a_super_journal_is_refused() {
    let fixture = Fixture::start();
    for name in ["a.db", "b.db"] {
        fixture.sql(name, "PRAGMA journal_mode=delete; CREATE TABLE t(n)");
    }
    let both = format!(
        "ATTACH '{}' AS b; BEGIN; INSERT INTO main.t VALUES(1); INSERT INTO b.t VALUES(1); COMMIT",
        fixture.file("b.db")
    );
    assert!(!fixture.try_sql("a.db", &both).status.success());
    for name in ["a.db", "b.db"] {
        assert_eq!(fixture.sql(name, "SELECT count(*) FROM t"), "0");
    }
}

#[test]
fn the_mode_decides_what_other_users_may_do() {
    let member = |fixture: &Fixture, groups: &str, sql: &str| {
        let output = Command::new("setpriv")
            .args(["--reuid=65534", "--regid=65534", groups, "--", "sqlite3"])
            .args([&fixture.file("app.db"), sql])
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let fixture = Fixture::start();
    assert_eq!(fixture.sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n)"), "wal");
    for (path, mode) in [(fixture.file(""), 0o770), (fixture.file("app.db"), 0o660)] {
        chown(&path, None, Some(4242)).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    }
    let insert = "INSERT INTO t VALUES(1)";
    assert_eq!(member(&fixture, "--groups=4242", insert), "", "of the group");
    assert!(member(&fixture, "--clear-groups", insert).contains("unable to open"));
    assert_eq!(fixture.sql("app.db", "SELECT count(*) FROM t"), "1");
    let meta = fs::metadata(fixture.file("app.db")).unwrap();
    assert_eq!((meta.uid(), meta.gid(), meta.mode() & 0o7777), (0, 4242, 0o660));
}

#[test]
fn statfs_reports_the_space_of_the_data_directory() {
    let fixture = Fixture::start();
    let here = rustix::fs::statvfs(&fixture.node.path).unwrap();
    let data = rustix::fs::statvfs(std::env::temp_dir()).unwrap();
    assert_eq!((here.f_blocks, here.f_frsize), (data.f_blocks, data.f_frsize));
    assert_eq!(here.f_namemax, 255);
}

/// A database that another node deletes and creates again is a different file, with a new inode number.
#[test]
fn a_recreated_database_is_a_different_file() {
    let fixture = Fixture::start();
    let app = fixture.file("app.db");
    let create = || fixture.node.commit(&name("app.db"), "CREATE TABLE t(n)");
    let first = Arc::downgrade(&create());
    let old = File::open(&app).unwrap();
    let before = old.metadata().unwrap().ino();
    delete(&*fixture.node.databases, "app.db");
    assert_eq!(errno(File::open(&app)), libc::ENOENT);
    create();
    let after = fs::metadata(&app).unwrap().ino();
    assert_ne!(after, before);
    assert_eq!(old.metadata().unwrap().ino(), before);
    until("it has no name any more", || old.metadata().unwrap().nlink() == 0);
    assert!(first.upgrade().is_some(), "it is open");
    drop(old);
    until("nothing stands for it any more", || first.upgrade().is_none());
    fs::remove_file(&app).unwrap();
    assert!(!names(&fixture).contains(&"app.db".to_owned()));
}

/// A deleted database must not show as an empty file. `stat` reads the size twice: for the lookup, and for the
/// attributes.
#[test]
fn a_database_that_is_deleted_during_a_stat_is_gone() {
    let fixture = Fixture::start();
    let database = fixture.node.commit(&name("app.db"), "CREATE TABLE t(n)");
    let databases = Arc::clone(&fixture.node.databases);
    let remove = move || {
        delete(&*databases, "app.db");
        until("its files are gone", || !database.exists(FileKind::Database));
    };
    let probes = Arc::clone(&fixture.probes);
    *fixture.probes.while_sizing.lock() =
        Some(Box::new(move || *probes.while_sizing.lock() = Some(Box::new(remove))));
    assert_eq!(errno(fs::metadata(fixture.file("app.db"))), libc::ENOENT);
}
