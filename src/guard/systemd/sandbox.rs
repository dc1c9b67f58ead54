//! Limits where a systemd service can write, with a drop-in (`systemd.exec(5)`).
//!
//! What a service writes outside the replicated mount is lost in a failover. So the *guard* that supervises it makes
//! the whole file system read-only for it, except for the [`Writable`] paths: its replicated data, what the user has
//! chosen to leave local, and common directories such as `/tmp`. This is the service's *confinement*.
//!
//! The drop-in only adds to the lists `ReadOnlyPaths` and `ReadWritePaths`, so it replaces no setting of the unit.
//! [`Unit::show_unconfined`] subtracts the added writable paths again, to find the unit's own settings.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::directories::{PROPERTIES, own_writable};
use super::properties::{Properties, split_unit_list};
use super::unit::{WRITES_DROP_IN, quote_unit_setting};
use super::{DropInPersistence, Unit, Units};
use crate::confinement::Writable;

/// The homes have their own setting, `ProtectHome`. Even `ProtectSystem=strict` leaves them writable
/// (`protect_system_strict_table` in systemd's `namespace.c`).
const HOMES: [&str; 2] = ["/home", "/root"];

/// `ProtectSystem=full` makes these read-only, and `ProtectSystem=yes` all but the last one.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/usr", "/boot", "/efi", "/etc"];

/// The drop-in for a service whose own settings are `properties`. In its syntax, a path with a minus may be missing,
/// and one with a plus is below the unit's `RootDirectory`, if it has one.
fn drop_in_text(properties: &Properties, writable: &Writable) -> String {
    let line = |setting: &str, prefix: &str, path: &Path| {
        format!(
            "{setting}={}\n",
            quote_unit_setting(format!("{prefix}{}", path.display()).as_ref())
        )
    };
    let mut text = "[Service]\nReadOnlyPaths=+/\n".to_owned();
    for path in paths_to_make_read_only(properties, writable) {
        text += &line("ReadOnlyPaths", "-", &path);
    }
    for path in writable.common.iter().filter(|path| may_make_writable(properties, path)) {
        text += &line("ReadWritePaths", "-+", path);
    }
    for path in writable.replicated.iter().chain(&writable.local) {
        text += &line("ReadWritePaths", "-", path);
    }
    text
}

fn has_writable_homes(properties: &Properties) -> bool {
    properties.get("ProtectHome") == "no"
}

/// The homes, and the paths that the unit itself declares writable, such as its `StateDirectory`, would stay writable
/// below a read-only `/`. This returns those of them that `writable` does not allow.
fn paths_to_make_read_only(properties: &Properties, writable: &Writable) -> Vec<PathBuf> {
    let homes: &[&str] = if has_writable_homes(properties) { &HOMES } else { &[] };
    let is_allowed = |path: &Path| {
        writable.includes(path) || path.canonicalize().is_ok_and(|real| writable.includes(&real))
    };
    let candidates = own_writable(properties).into_iter().chain(homes.iter().map(PathBuf::from));
    candidates.filter(|path| !is_allowed(path)).collect()
}

/// Whether a common directory can be made writable without loosening the unit's own sandbox.
fn may_make_writable(properties: &Properties, path: &Path) -> bool {
    let is_strict =
        properties.get("ProtectSystem") == "strict" || properties.get("DynamicUser") == "yes";
    let is_in_home = HOMES.iter().any(|home| path.starts_with(home));
    !is_strict && (has_writable_homes(properties) || !is_in_home)
}

/// Whether a unit's own sandbox keeps it from writing a path.
fn own_sandbox_forbids_write(properties: &Properties, path: &Path) -> bool {
    let is_below = |tops: &[&str]| tops.iter().any(|top| path.starts_with(top));
    if own_writable(properties).iter().any(|top| path.starts_with(top)) {
        return false;
    }
    match properties.get("ProtectSystem") {
        // This arm comes first, because `ProtectSystem` does not apply to the homes.
        _ if is_below(&HOMES) => properties.get("ProtectHome") != "no",
        "strict" => true,
        "full" => is_below(&SYSTEM_DIRECTORIES),
        "yes" => is_below(&SYSTEM_DIRECTORIES[..3]),
        _ => false,
    }
}

/// A value of `ReadWritePaths`, as `systemctl show` prints it, without the paths that the text `drop_in` has added.
fn without_added(paths: &str, drop_in: &str) -> String {
    let mut paths = split_unit_list(paths);
    for added in drop_in
        .lines()
        .filter_map(|line| line.strip_prefix("ReadWritePaths="))
        .flat_map(split_unit_list)
    {
        // The unit may list the same path itself, so only the last occurrence is removed. A unit file has `%%` where
        // `systemctl show` prints `%`.
        if let Some(position) = paths.iter().rposition(|path| *path == added.replace("%%", "%")) {
            paths.remove(position);
        }
    }
    let quoted = paths.iter().map(|path| quote_unit_setting(path.as_ref()).replace("%%", "%"));
    quoted.collect::<Vec<_>>().join(" ")
}

impl Unit {
    /// Asks systemd for the properties `names`, like [`Self::show`], but leaves out of `ReadWritePaths` what the guard's
    /// drop-in has added.
    pub(super) fn show_unconfined(&self, names: &str) -> io::Result<Properties> {
        let mut properties = self.show(names)?;
        // The drop-in is either in /etc (`Lasting`) or in /run (`UntilReboot`). If both exist, systemd reads that in /etc.
        let read = |kind| fs::read_to_string(self.drop_in_path(kind, WRITES_DROP_IN)).ok();
        let text = read(DropInPersistence::Lasting)
            .or_else(|| read(DropInPersistence::UntilReboot))
            .unwrap_or_default();
        let own = without_added(properties.get("ReadWritePaths"), &text);
        properties.0.insert("ReadWritePaths".to_owned(), own);
        Ok(properties)
    }

    /// The unit's own settings that say where it can write.
    fn sandbox(&self) -> io::Result<Properties> {
        self.show_unconfined(&format!("{PROPERTIES},ProtectSystem,ProtectHome"))
    }

    /// Whether the unit's own sandbox refuses a write to this path, so that the confinement is not to blame.
    /// This call blocks.
    pub fn forbids_writing_to(&self, path: &Path) -> bool {
        self.sandbox().is_ok_and(|properties| own_sandbox_forbids_write(&properties, path))
    }
}

impl Units {
    /// Writes the drop-in of each service, which takes effect at systemd's next reload. If `writable` is `None`, the
    /// services are not confined, and the drop-in has no settings.
    pub(super) fn confine(
        &self,
        writable: Option<&Writable>,
        persistence: DropInPersistence,
    ) -> io::Result<()> {
        for unit in self.all().filter(|unit| unit.is_service()) {
            let properties = unit.sandbox()?;
            let text = writable.map(|writable| drop_in_text(&properties, writable));
            unit.write_drop_in(
                persistence,
                WRITES_DROP_IN,
                &text.unwrap_or_else(|| "[Service]\n".to_owned()),
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_for(properties: &[(&str, &str)]) -> String {
        let properties =
            properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let writable = Writable {
            replicated: vec!["/var/lib/wiki".into()],
            local: vec!["/srv/my 100%".into()],
            common: vec!["/tmp".into(), "/root/.cache".into()],
        };
        drop_in_text(&Properties(properties.collect()), &writable)
    }

    #[test]
    fn a_service_can_write_only_what_is_writable() {
        let text = text_for(&[("ProtectHome", "no"), ("StateDirectory", "wiki other")]);
        let wanted = r#"[Service]
ReadOnlyPaths=+/
ReadOnlyPaths="-/var/lib/other"
ReadOnlyPaths="-/home"
ReadOnlyPaths="-/root"
ReadWritePaths="-+/tmp"
ReadWritePaths="-+/root/.cache"
ReadWritePaths="-/var/lib/wiki"
ReadWritePaths="-/srv/my 100%%"
"#;
        assert_eq!(text, wanted);
    }

    #[test]
    fn what_the_drop_in_has_added_is_not_taken_for_the_units_own() {
        let properties =
            r#"-/var/lib/wiki "/a b" -+/tmp -+/root/.cache -/var/lib/wiki "-/srv/my 100%""#;
        let own = without_added(properties, &text_for(&[("ProtectHome", "no")]));
        assert_eq!(split_unit_list(&own), ["-/var/lib/wiki", "/a b"]);
    }

    #[test]
    fn a_tighter_sandbox_is_not_opened() {
        assert!(!text_for(&[("ProtectHome", "no"), ("ProtectSystem", "strict")]).contains("/tmp"));
        assert!(!text_for(&[("ProtectHome", "no"), ("DynamicUser", "yes")]).contains("/tmp"));
        assert!(!text_for(&[("ProtectHome", "tmpfs")]).contains("/root"));
    }

    #[test]
    fn what_the_unit_closes_by_itself_is_told_apart() {
        for (system, path, wanted) in [
            ("no", "/usr/a", false),
            ("yes", "/usr/a", true),
            ("yes", "/etc/a", false),
            ("full", "/etc/a", true),
            ("full", "/srv/a", false),
            ("strict", "/srv/a", true),
            ("strict", "/home/a", false),
            ("strict", "/var/lib/wiki/a", false),
        ] {
            let properties =
                [("ProtectSystem", system), ("ProtectHome", "no"), ("StateDirectory", "wiki")];
            let properties =
                Properties(properties.map(|(name, it)| (name.into(), it.into())).into());
            assert_eq!(
                own_sandbox_forbids_write(&properties, path.as_ref()),
                wanted,
                "{system} {path}"
            );
        }
    }
}
