//! Restores from the recorded backup of format 1, which has several states of `app.db`.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::{
    Contents, Item, OwnerLookup, RestoreError, RestoreObserver, Source, Workspace, copy_out, find,
};
use litefs_py_backup::{BackupError, Shortfall, Wanted};
use litefs_py_base::{DatabaseName, Txid};
use litefs_py_config::BackupTarget;

const SKIPS_DAMAGED: bool = true;

const KEEPS_EXISTING: bool = false;

struct Silent;

impl RestoreObserver for Silent {
    fn warn(&self, _: &str) {}
    fn retrying(&self, _: &str) {}
    fn progress(&self, _: &str, _: u64, _: u64) {}
    fn step_ended(&self) {}
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// A directory with a copy of the backup in `backup`.
struct Place(TempDir);

impl Place {
    fn new() -> Self {
        let recorded =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/backup-v1/plain");
        let place = Self(TempDir::new().unwrap());
        for file in files_below(&recorded) {
            let copy = place.path("backup").join(file.strip_prefix(&recorded).unwrap());
            fs::create_dir_all(copy.parent().unwrap()).unwrap();
            fs::write(copy, fs::read(file).unwrap()).unwrap();
        }
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn source(&self) -> Result<Source, RestoreError> {
        Source::open(
            &BackupTarget::at(&format!("file://{}", self.path("backup").display())),
            &Silent,
        )
    }

    fn find(
        &self,
        source: &Source,
        root: &str,
        at_ms: Option<i64>,
        position: Option<Wanted>,
    ) -> Result<Contents, RestoreError> {
        find(
            source,
            &Workspace::beside(&self.path("work"))?,
            root.as_ref(),
            at_ms,
            position,
            OwnerLookup::IfCheap,
        )
    }

    fn restore(
        &self,
        source: &Source,
        root: &str,
        to: &str,
    ) -> Result<crate::Outcome, RestoreError> {
        let contents = self.find(source, root, None, None)?;
        copy_out(
            source,
            &contents,
            &Workspace::beside(&self.path(to))?,
            &self.path(to),
            KEEPS_EXISTING,
        )
    }

    fn whole_copies(&self) -> Vec<PathBuf> {
        let all = files_below(&self.path("backup/app.db")).into_iter();
        all.filter(|file| file.parent().unwrap().ends_with("ltx/9")).collect()
    }

    fn names(&self) -> Vec<String> {
        let names = fs::read_dir(self.0.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }
}

#[test]
fn a_database_is_the_same_by_itself_and_in_its_directory() {
    let place = Place::new();
    let source = place.source().unwrap();
    place.restore(&source, "app.db", "alone.db").unwrap();
    place.restore(&source, "", "all").unwrap();
    let alone = fs::read(place.path("alone.db")).unwrap();
    assert!(alone.starts_with(litefs_py_base::SQLITE_MAGIC));
    assert_eq!(fs::read(place.path("all/app.db")).unwrap(), alone);
    assert_eq!(place.names(), ["all", "alone.db", "backup"]);
}

#[test]
fn a_state_is_found_by_its_position_and_by_its_time() {
    let place = Place::new();
    let source = place.source().unwrap();
    let txid =
        |contents: &Contents| contents.joint_plan.plans.values().next().unwrap().position.txid;
    let earlier =
        place.find(&source, "app.db", None, Some(Wanted::Position(Txid(3), None))).unwrap();
    assert_eq!(txid(&earlier), Txid(3));
    assert_eq!(
        txid(&place.find(&source, "app.db", Some(earlier.joint_plan.time_ms), None).unwrap()),
        Txid(3)
    );
    assert!(txid(&place.find(&source, "app.db", None, None).unwrap()) > Txid(3));
}

#[test]
fn what_the_backup_lacks_is_refused() {
    let place = Place::new();
    let source = place.source().unwrap();
    let error = |root, at_ms, position| place.find(&source, root, at_ms, position).err().unwrap();
    assert!(matches!(error("other.db", None, None), RestoreError::Absent { .. }));
    assert!(matches!(
        error("app.db", Some(1), None),
        RestoreError::Backup(BackupError::TooEarly { .. })
    ));
    let position = Some(Wanted::Position(Txid(99), None));
    assert!(matches!(
        error("app.db", None, position),
        RestoreError::Backup(BackupError::NoPosition { .. })
    ));
    assert!(matches!(error("", None, position), RestoreError::PositionOfFiles));
}

#[test]
fn a_time_that_the_node_has_not_backed_up_yet_needs_a_confirmation() {
    let place = Place::new();
    let source = place.source().unwrap();
    let newest_ms =
        source.plan(&DatabaseName::new("app.db").unwrap(), Wanted::Newest).unwrap().time_ms;
    let source = Source { outage_since_ms: Some(newest_ms + 60_000), ..source };
    for root in ["app.db", ""] {
        let error = place.find(&source, root, Some(newest_ms + 120_000), None).err().unwrap();
        let RestoreError::Backup(BackupError::OnlyOlderState {
            time_ms,
            why: Shortfall::Outage { .. },
        }) = error
        else {
            panic!("{error}");
        };
        for at_ms in [Some(time_ms), Some(newest_ms + 60_000), None] {
            assert_eq!(
                place.find(&source, root, at_ms, None).unwrap().joint_plan.time_ms,
                newest_ms
            );
        }
    }
}

#[test]
fn an_existing_destination_is_left_alone() {
    let place = Place::new();
    let source = place.source().unwrap();
    fs::create_dir(place.path("full")).unwrap();
    fs::write(place.path("full/mine"), "mine").unwrap();
    assert!(matches!(place.restore(&source, "", "full"), Err(RestoreError::NotEmpty(_))));
    assert!(matches!(place.restore(&source, "app.db", "full/mine"), Err(RestoreError::Taken(_))));
    assert_eq!(files_below(&place.path("full")), [place.path("full/mine")]);
    assert_eq!(fs::read(place.path("full/mine")).unwrap(), b"mine");
}

#[test]
fn damage_leaves_nothing_unless_it_is_skipped() {
    let place = Place::new();
    for file in place.whole_copies() {
        fs::File::options().write(true).open(file).unwrap().set_len(120).unwrap();
    }
    let source = place.source().unwrap();
    assert!(matches!(place.restore(&source, "", "all"), Err(RestoreError::Damaged { .. })));
    assert_eq!(place.names(), ["backup"]);
    let outcome = place.restore(&source.for_restore(SKIPS_DAMAGED), "", "all").unwrap();
    assert!(
        outcome.skipped.contains_key(Path::new("app.db")) && !place.path("all/app.db").exists()
    );
}

#[test]
fn contents_move_to_a_new_root_with_the_directory_above_them() {
    let place = Place::new();
    let mut contents = place.find(&place.source().unwrap(), "", None, None).unwrap();
    contents.move_to("old/shop".into());
    assert!(matches!(contents.items[Path::new("old/shop")], Item::ImpliedDirectory));
    assert!(matches!(contents.items[Path::new("old/shop/app.db")], Item::Database(..)));
    assert!(contents.items.keys().all(|path| path.starts_with("old/shop")));
}

#[test]
fn a_workspace_has_one_user_and_stays_only_if_it_is_kept_with_content() {
    let place = Place::new();
    let open = || Workspace::beside(&place.path("copy"));
    assert_eq!(open().unwrap().keep(), None);
    let workspace = open().unwrap();
    assert!(matches!(open(), Err(RestoreError::UnderWay(_))));
    fs::write(workspace.path().join("download"), "half").unwrap();
    let kept = workspace.keep().unwrap();
    assert!(open().unwrap().path().join("download").exists());
    assert!(!kept.exists());
}
