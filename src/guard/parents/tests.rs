//! This gives a directory to another user, so it needs root.

use super::*;

#[test]
fn another_machine_gets_the_owners_and_modes_or_is_refused() {
    // The user's own directory for temporary files may be private.
    let top = tempfile::tempdir_in("/tmp").unwrap();
    let private = top.path().join("private");
    let [inner, diary] = ["inner", "inner/diary"].map(|name| private.join(name));
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    fs::create_dir_all(&inner).unwrap();
    chown(&private, Some(4321), Some(4322)).unwrap();
    set_mode(top.path(), 0o755);
    set_mode(&private, 0o2750);
    let observe = |known: &Parents| Parents::observe([&*inner].into_iter(), known);
    let parents = observe(&Parents::default());

    fs::remove_dir_all(&private).unwrap();
    parents.create(|_| true).unwrap();
    assert_eq!(observe(&Parents::default()), parents);
    parents.check_private(&diary).unwrap();

    set_mode(&private, 0o755);
    let refusal = observe(&parents).check_private(&diary).unwrap_err().to_string();
    assert!(refusal.ends_with("the owner 4321:4322 and the mode 2750"), "{refusal}");
}
