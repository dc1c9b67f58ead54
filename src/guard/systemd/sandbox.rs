//! Confines services with a drop-in (`systemd.exec(5)`), and finds their refused writes in the journal.
//!
//! The drop-in only adds to lists, so it replaces no setting of the unit, and the unit's own ones can still be read.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::directories::{PROPERTIES, own_writable};
use super::properties::{Properties, words};
use super::unit::{WRITES_DROP_IN, word};
use super::{DropIn, Unit, Units};
use crate::confinement::{Change, RefusedWrite, Writable};
use crate::tool;

/// `ProtectSystem=strict` leaves these writable (`protect_system_strict_table` in systemd's `namespace.c`).
const HOMES: [&str; 2] = ["/home", "/root"];

/// What `strerror(3)` says for EROFS. The runtimes of Go and Node.js have the same words.
const READ_ONLY: &str = "read-only file system";

const LINES_MAX: &str = "--lines=20";

/// A path with a minus may be missing, and one with a plus is below the unit's `RootDirectory`, if it has one.
fn drop_in_text(shown: &Properties, writable: &Writable) -> String {
    let line = |setting: &str, prefix: &str, path: &Path| {
        format!("{setting}={}\n", word(format!("{prefix}{}", path.display()).as_ref()))
    };
    let has_open_homes = shown.get("ProtectHome") == "no";
    let homes = HOMES.iter().filter(|_| has_open_homes).map(PathBuf::from);
    let is_closed = |path: &PathBuf| {
        !writable.includes(path) && !path.canonicalize().is_ok_and(|real| writable.includes(&real))
    };
    let closed = own_writable(shown).into_iter().chain(homes).filter(is_closed);
    // A unit that allows less than the common directories keeps that.
    let is_strict = shown.get("ProtectSystem") == "strict" || shown.get("DynamicUser") == "yes";
    let is_hidden =
        |path: &Path| !has_open_homes && HOMES.iter().any(|home| path.starts_with(home));
    let common = writable.common.iter().filter(|path| !is_strict && !is_hidden(path));
    let mut text = "[Service]\nReadOnlyPaths=+/\n".to_owned();
    text.extend(closed.map(|path| line("ReadOnlyPaths", "-", &path)));
    text.extend(common.map(|path| line("ReadWritePaths", "-+", path)));
    text.extend(
        writable
            .replicated
            .iter()
            .chain(&writable.local)
            .map(|path| line("ReadWritePaths", "-", path)),
    );
    text
}

/// The paths that a line of a log names. A relative one has to be in quotes.
fn paths_in(line: &str, working_directory: &Path) -> Vec<PathBuf> {
    let quoted = ['\'', '"'].into_iter().flat_map(|quote| line.split(quote).skip(1).step_by(2));
    let words = line.split(|it: char| it.is_whitespace() || "'\"`()[]<>=,;:".contains(it));
    let (absolute, relative): (Vec<_>, Vec<_>) = quoted.partition(|text| text.starts_with('/'));
    let mut paths: Vec<_> = absolute
        .into_iter()
        .chain(words.filter(|word| word.starts_with('/')))
        .map(PathBuf::from)
        .collect();
    if paths.is_empty() {
        let names = relative.into_iter().filter(|text| !text.is_empty() && !text.contains(' '));
        paths.extend(names.map(|name| Path::new("/").join(working_directory).join(name)));
    }
    paths
}

/// A value of `ReadWritePaths` without the paths that a drop-in with this text has added.
fn without_added(paths: &str, drop_in: &str) -> String {
    let mut paths = words(paths);
    for added in
        drop_in.lines().filter_map(|line| line.strip_prefix("ReadWritePaths=")).flat_map(words)
    {
        if let Some(position) = paths.iter().rposition(|path| *path == added.replace("%%", "%")) {
            paths.remove(position);
        }
    }
    let quoted = paths.iter().map(|path| word(path.as_ref()).replace("%%", "%"));
    quoted.collect::<Vec<_>>().join(" ")
}

impl Unit {
    /// Like [`Self::show`], without what its confinement has added.
    pub(super) fn show_unconfined(&self, names: &str) -> io::Result<Properties> {
        let mut shown = self.show(names)?;
        // Of two drop-ins with one name, systemd reads that in /etc.
        let read = |kind| fs::read_to_string(self.drop_in(kind, WRITES_DROP_IN)).ok();
        let text = read(DropIn::Lasting).or_else(|| read(DropIn::UntilReboot)).unwrap_or_default();
        let own = without_added(shown.get("ReadWritePaths"), &text);
        shown.0.insert("ReadWritePaths".to_owned(), own);
        Ok(shown)
    }
}

impl Units {
    /// Takes effect when the services have been loaded again. Without `writable`, they are not confined.
    pub(super) fn confine(&self, writable: Option<&Writable>, drop_in: DropIn) -> io::Result<()> {
        for unit in self.all().filter(|unit| unit.is_service()) {
            let shown = unit.show_unconfined(&format!("{PROPERTIES},ProtectSystem,ProtectHome"))?;
            let text = writable.map(|writable| drop_in_text(&shown, writable));
            unit.write_drop_in(
                drop_in,
                WRITES_DROP_IN,
                &text.unwrap_or_else(|| "[Service]\n".to_owned()),
            )?;
        }
        Ok(())
    }

    /// The last refused write that the services have logged since a Unix time. The kernel does not tell about these.
    pub fn refused_write(&self, writable: &Writable, since_ms: u64) -> Option<RefusedWrite> {
        let mut journal = tool::command("journalctl");
        journal.args(["--quiet", "--output=cat", "--reverse", LINES_MAX, "--grep", READ_ONLY]);
        journal.arg(format!("--since=@{}.{:03}", since_ms / 1000, since_ms % 1000));
        // It fails if no line matches.
        let lines =
            tool::output(journal.args(self.all().map(|unit| format!("--unit={}", unit.0)))).ok()?;
        let shown = self.main.show("WorkingDirectory").ok()?;
        let refused = |path: PathBuf| {
            // The missing directories above it could not be made either.
            let first_missing = path.ancestors().skip(1).take_while(|it| !it.exists()).last();
            let (path, change) =
                first_missing.map_or((&*path, Change::Create), |it| (it, Change::MakeDirectory));
            RefusedWrite::of(path, change, writable.all())
        };
        let is_program = |path: &PathBuf| path.is_file() && tool::is_installed(path.as_os_str());
        let paths = lines.lines().flat_map(|line| paths_in(line, shown.working_directory()));
        // A shell begins its message with the name of the script.
        paths.filter(|path| !is_program(path)).find_map(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_for(shown: &[(&str, &str)]) -> String {
        let shown = shown.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let writable = Writable {
            replicated: vec!["/var/lib/wiki".into()],
            local: vec!["/srv/my 100%".into()],
            common: vec!["/tmp".into(), "/root/.cache".into()],
        };
        drop_in_text(&Properties(shown.collect()), &writable)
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
        let shown = r#"-/var/lib/wiki "/a b" -+/tmp -+/root/.cache -/var/lib/wiki "-/srv/my 100%""#;
        let own = without_added(shown, &text_for(&[("ProtectHome", "no")]));
        assert_eq!(words(&own), ["-/var/lib/wiki", "/a b"]);
    }

    #[test]
    fn a_tighter_sandbox_is_not_opened() {
        assert!(!text_for(&[("ProtectHome", "no"), ("ProtectSystem", "strict")]).contains("/tmp"));
        assert!(!text_for(&[("ProtectHome", "no"), ("DynamicUser", "yes")]).contains("/tmp"));
        assert!(!text_for(&[("ProtectHome", "tmpfs")]).contains("/root"));
    }

    #[test]
    fn the_path_is_found_in_the_messages_of_common_languages() {
        for (line, wanted) in [
            ("OSError: [Errno 30] Read-only file system: '/srv/my files/a'", "/srv/my files/a"),
            ("OSError: [Errno 30] Read-only file system: 'uploads/a'", "/opt/app/uploads/a"),
            ("open /srv/a: read-only file system", "/srv/a"),
            ("Error: EROFS: read-only file system, open '/srv/a'", "/srv/a"),
            ("java.io.FileNotFoundException: /srv/a (Read-only file system)", "/srv/a"),
            ("fopen(/srv/a): Failed to open stream: Read-only file system", "/srv/a"),
        ] {
            assert_eq!(paths_in(line, "/opt/app".as_ref())[0], Path::new(wanted), "{line}");
        }
    }
}
