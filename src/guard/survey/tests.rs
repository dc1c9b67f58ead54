//! These give files to other users, so they need root.

use std::os::unix::fs::{PermissionsExt, chown};
use std::time::Duration;

use super::*;

const OWN: u32 = 567;
const OTHER: u32 = 568;

/// A tree outside `/tmp`, which no survey enters. A name that ends with a slash is a directory.
fn tree(entries: &[(&str, u32, u32, u32)]) -> tempfile::TempDir {
    let top = tempfile::tempdir_in("/var/lib").unwrap();
    fs::set_permissions(&top, fs::Permissions::from_mode(0o755)).unwrap();
    for (name, uid, gid, mode) in entries {
        let path = top.path().join(name);
        if name.ends_with('/') { fs::create_dir(&path) } else { fs::write(&path, "text") }.unwrap();
        chown(&path, Some(*uid), Some(*gid)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(*mode)).unwrap();
    }
    top
}

fn process(uid: u32) -> Process {
    let started = Some(SystemTime::now());
    Process { pid: std::process::id(), uid, gid: uid, started, ..Process::default() }
}

fn names(top: &Path, paths: &BTreeSet<PathBuf>) -> Vec<String> {
    paths.iter().map(|it| it.strip_prefix(top).unwrap().display().to_string()).collect()
}

#[test]
fn each_directory_that_its_user_can_write_is_found() {
    let top = tree(&[
        ("owned/", OWN, 0, 0o700),
        ("owned/inner/", 0, 0, 0o755),
        ("owned/inner/upload", 0, 0, 0o644),
        ("of-group/", 0, OWN, 0o775),
        ("of-group/key", 0, 0, 0o600),
        ("sessions/", 0, 0, 0o1733),
        ("sessions/login", OWN, OWN, 0o600),
        ("public/", 0, 0, 0o1777),
        ("public/foreign", OTHER, OTHER, 0o600),
        ("logs/", OWN, OWN, 0o755),
        ("logs/server.log", OWN, OWN, 0o644),
        ("read-only/", 0, OWN, 0o755),
        ("read-only/page", 0, 0, 0o644),
        ("closed/", 0, 0, 0o700),
        ("closed/volume/", OWN, OWN, 0o755),
        ("closed/volume/row", OWN, OWN, 0o644),
        ("local/", OWN, OWN, 0o755),
        ("local/film", OWN, OWN, 0o644),
    ]);
    let top = top.path();
    let processes = [process(OWN)];
    let survey = Survey::skipping(&processes, &[], vec![top.join("local")]);
    let found = survey.search(&[top], &[]);
    assert_eq!(names(top, &found.with_data), ["of-group", "owned", "sessions"]);
    assert_eq!(names(top, &found.empty), ["logs", "public"]);

    let watched = |survey: &Survey<'_>| {
        survey.left_behind(&found.empty).into_iter().filter(|it| it.starts_with(top)).collect()
    };
    assert!(names(top, &watched(&survey)).is_empty());
    chown(top.join("public/foreign"), Some(OWN), None).unwrap();
    assert_eq!(names(top, &watched(&survey)), ["public"]);
}

#[test]
fn an_access_control_list_counts() {
    let top = tree(&[("shared/", 0, 0, 0o750), ("shared/photo", 0, 0, 0o644)]);
    let top = top.path();
    let entries = [(1, 7, !0), (2, 7, OWN), (4, 5, !0), (0x10, 7, !0), (0x20, 0, !0)];
    let entries = entries
        .map(|(tag, rights, number): (u8, u8, u32)| [[tag, 0, rights, 0], number.to_le_bytes()]);
    let list = [&[2, 0, 0, 0], entries.as_flattened().as_flattened()].concat();
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(top.join("shared"), "system.posix_acl_access", &list, flags).unwrap();
    let found = |uid| Survey::skipping(&[process(uid)], &[], Vec::new()).search(&[top], &[]);
    assert_eq!(names(top, &found(OWN).with_data), ["shared"]);
    assert_eq!(found(OTHER), Undecided::default());
}

#[test]
fn the_working_directory_of_root_needs_a_decision_unless_it_has_only_the_program() {
    let top =
        tree(&[("app/", 0, 0, 0o755), ("app/server.py", 0, 0, 0o644), ("other/", 0, 0, 0o755)]);
    let top = top.path();
    let started = SystemTime::now() + Duration::from_secs(1);
    let processes = [Process {
        working_directory: top.join("app"),
        script: Some(top.join("app/server.py")),
        started: Some(started),
        ..process(0)
    }];
    let look = || Survey::skipping(&processes, &[], Vec::new()).search(&[top], &[]);
    assert_eq!(look(), Undecided { unneeded: [top.join("app")].into(), ..Undecided::default() });
    let upload = fs::File::create(top.join("app/upload")).unwrap();
    upload.set_modified(started + Duration::from_secs(1)).unwrap();
    assert_eq!(look(), Undecided { with_data: [top.join("app")].into(), ..Undecided::default() });
}

#[test]
fn no_directory_above_a_derived_place_is_offered() {
    let top = tree(&[
        ("wiki/", OWN, OWN, 0o755),
        ("wiki/key", OWN, OWN, 0o600),
        ("wiki/state/", OWN, OWN, 0o755),
        ("wiki/state/rows", OWN, OWN, 0o644),
        ("wiki/uploads/", OWN, OWN, 0o755),
        ("wiki/uploads/photo", OWN, OWN, 0o644),
    ]);
    let top = top.path();
    let processes = [process(OWN)];
    let mut survey = Survey::skipping(&processes, &[], vec![top.join("wiki/state")]);
    survey.derived_places.clone_from(&survey.skipped);
    let found = survey.search(&[top], &[]);
    assert_eq!(names(top, &found.with_data), ["wiki/key", "wiki/uploads"]);
}

#[test]
fn a_directory_with_the_name_of_the_application_counts_although_only_others_write_there() {
    let top = tree(&[("player/", 0, 0, 0o755), ("player/song", 0, 0, 0o644)]);
    let (top, processes) = (top.path(), [process(OWN)]);
    let survey = Survey::skipping(&processes, &[], Vec::new());
    assert_eq!(survey.search(&[top], &[]), Undecided::default());
    let found = survey.search(&[top], &[top.join("player")]);
    assert_eq!(names(top, &found.with_data), ["player"]);
}

#[test]
fn a_home_is_a_place_if_a_process_works_there_and_has_saved_a_file() {
    let top = tree(&[
        ("ada/", OWN, OWN, 0o700),
        ("ada/.history", OWN, OWN, 0o600),
        ("ada/note", OWN, OWN, 0o600),
    ]);
    let (top, home) = (top.path(), top.path().join("ada"));
    let found = |working_directory: &Path| {
        let started = Some(SystemTime::UNIX_EPOCH);
        let processes =
            [Process { working_directory: working_directory.into(), started, ..process(OWN) }];
        let mut survey = Survey::skipping(&processes, &[], Vec::new());
        survey.homes = vec![home.clone()];
        names(top, &survey.search(&[top], &[]).with_data)
    };
    assert_eq!(found(&home), ["ada"]);
    assert!(found(Path::new("/")).is_empty());
    fs::remove_file(home.join("note")).unwrap();
    assert!(found(&home).is_empty());
}
