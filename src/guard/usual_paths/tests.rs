//! These mount, so they need root.

use super::*;

/// Rule 123: otherwise a backup saves the files from before `app add`, and reports success.
#[test]
fn a_backup_fails_instead_of_saving_the_original_until_that_is_put_back() {
    let top = tempfile::tempdir().unwrap();
    let directory = top.path().join("data");
    let file = top.path().join("acme.json");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("rows"), "old").unwrap();
    fs::write(&file, "old").unwrap();
    let place = |path: &PathBuf| Place {
        original: Some(path.clone()),
        is_file: path.is_file(),
        ..Place::new(String::new(), path.file_name().unwrap().into())
    };
    let places = [place(&directory), place(&file)];
    let is_saved = |path: &PathBuf| {
        let tar = std::process::Command::new("tar").arg("--create").arg(path).output();
        tar.unwrap().status.success()
    };

    UsualPaths::of(top.path()).unwrap().take(&places).unwrap();
    let saved = [&directory, &file].map(is_saved);
    let is_written = fs::write(directory.join("new"), "").is_ok();
    let aside = fs::read_to_string(top.path().join("data.before-litefs-py/rows"));
    UsualPaths::of(top.path()).unwrap().release(OwnFiles::PutBack).unwrap();

    assert_eq!(saved, [false, false]);
    assert!(!is_written);
    assert_eq!(aside.unwrap(), "old");
    assert_eq!(fs::read_to_string(directory.join("rows")).unwrap(), "old");
    assert_eq!(fs::read_to_string(&file).unwrap(), "old");
}
