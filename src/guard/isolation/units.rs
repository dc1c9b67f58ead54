//! Generates the systemd units of a *clone*, a copy of an application for tests that runs beside its original.
//!
//! Each unit has the section `[Service]` of one of the original's services on this machine, without the settings that
//! would reach the original's files. It runs in a sandbox (`systemd.exec(5)`) with a private network. Its root is a
//! [`SealedTree`], which shows the machine's files read-only, and in which no Unix socket works. The [`View`] is a list
//! of bind mounts on top of that. They show the clone's own data, and *private* directories such as an empty `/run`,
//! whose files are really at [`View::backing_path`]. Timers and sockets are not cloned.
//! All functions here block the calling thread.

use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use super::sealed::SealedTree;
use super::view::{BindMount, View};
use crate::accounts::User;
use crate::error::GuardError;
use crate::settings::{Settings, Workload};
use crate::systemd::{Unit, quote_unit_setting, split_unit_list, systemctl, write_unit_file};

/// The directory of the generated units, which is emptied at a reboot.
const UNITS: &str = "/run/systemd/system";

/// The settings that a clone does not get, because they reach the machine's own files or names, or interfere with
/// the clone's sandbox.
const DROPPED: [&str; 12] = [
    "PIDFile",
    "Sockets",
    "ReadWritePaths",
    "ReadWriteDirectories",
    "PermissionsStartOnly",
    "NetworkNamespacePath",
    "IPCNamespacePath",
    "OpenFile",
    "StandardInput",
    "StandardOutput",
    "StandardError",
    "PrivateTmp",
];

/// The settings for directories that systemd makes. Each entry has the setting, the parent of its directories, and the
/// environment variable that names them. A clone does not get these settings either, because systemd would make the
/// original's directories, and remove its runtime directory at a stop. [`make_directories`] makes the clone's instead.
const DIRECTORIES: [(&str, &str, &str); 4] = [
    ("StateDirectory", "/var/lib", "STATE_DIRECTORY"),
    ("RuntimeDirectory", "/run", "RUNTIME_DIRECTORY"),
    ("LogsDirectory", "/var/log", "LOGS_DIRECTORY"),
    ("CacheDirectory", "/var/cache", "CACHE_DIRECTORY"),
];

/// The name of the unit that clones `original`, for the clone `application`. It ends with the original's whole name, so
/// the instance of a template stays, and `%i` means the same.
pub fn name_of_clone(application: &str, original: &Unit) -> Unit {
    Unit(format!("litefs-py-clone-{application}-{}", original.0))
}

/// Fails for a service that cannot be cloned.
pub fn check_clonable(original: &Unit) -> Result<(), GuardError> {
    let properties = original.show("LoadState,DynamicUser,RootDirectory,RootImage");
    let properties = properties.map_err(|error| original.failure(error.to_string()))?;
    let why = if properties.get("LoadState") != "loaded" {
        "it is missing or masked; install it on this machine"
    } else if properties.get("DynamicUser") == "yes" {
        "a service with DynamicUser cannot be cloned; give it a fixed user"
    } else if !properties.get("RootDirectory").is_empty() || !properties.get("RootImage").is_empty()
    {
        "a service with a root directory of its own cannot be cloned"
    } else {
        return Ok(());
    };
    Err(original.failure(why.to_owned()))
}

/// Rewrites an entry of `BindPaths`, such as `-/srv/a:/a:rbind`, so that its source is in the sealed tree.
fn sealed_bind(entry: &str, tree: &SealedTree) -> String {
    // A leading minus says that the source may be missing.
    let (minus, entry) = entry.split_at(usize::from(entry.starts_with('-')));
    let mut parts = entry.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    let target = parts.next().unwrap_or(source);
    let options = parts.next().map_or_default(|options| format!(":{options}"));
    // Quoting doubles each `%`. That is undone, so that specifiers such as `%i` work.
    let quoted = |path: &Path| quote_unit_setting(path).replace("%%", "%");
    format!(
        "{minus}{}:{}{options}",
        quoted(&tree.sealed_path_of(source.as_ref())),
        quoted(target.as_ref())
    )
}

/// The settings of the section `[Service]` that a clone keeps, from the output of `systemctl cat` for the original.
fn kept_settings(printed: &str, tree: &SealedTree) -> String {
    let mut kept = String::new();
    let mut is_in_litefs_drop_in = false;
    let mut is_in_service_section = false;
    // A backslash at the end of a line continues it.
    for line in printed.replace("\\\n", " ").lines().map(str::trim) {
        // `systemctl cat` begins each file with its path in a comment. The drop-ins of litefs-py itself are left out.
        if let Some(file) = line.strip_prefix("# /") {
            is_in_litefs_drop_in = file.contains(".d/litefs-py");
        } else if line.starts_with('[') {
            is_in_service_section = line == "[Service]";
        }
        if line.starts_with(['#', ';']) {
            continue;
        }
        let Some((key, value)) = line.split_once('=') else { continue };
        let (key, value) = (key.trim(), value.trim());
        let is_dropped =
            DROPPED.contains(&key) || DIRECTORIES.iter().any(|(setting, ..)| *setting == key);
        if is_in_litefs_drop_in || !is_in_service_section || is_dropped {
            continue;
        }
        kept.push_str(&setting_for_clone(key, value, tree));
    }
    kept
}

/// The line for one setting, changed so that it does not lead out of the clone's sandbox.
fn setting_for_clone(key: &str, value: &str, tree: &SealedTree) -> String {
    match key {
        // A writable bind would change the machine's files, so it becomes read-only.
        "BindPaths" | "BindReadOnlyPaths" => {
            let binds: Vec<_> =
                split_unit_list(value).iter().map(|entry| sealed_bind(entry, tree)).collect();
            format!("BindReadOnlyPaths={}\n", binds.join(" "))
        }
        // The prefix `+` of a command becomes `!`. Both run it as root, but `+` would also lift the sandbox.
        _ if key.starts_with("Exec") => {
            let command = value.trim_start_matches(['-', '@', ':', '+']);
            let prefixes = &value[..value.len() - command.len()];
            format!("{key}={}{command}\n", prefixes.replace('+', "!"))
        }
        _ => format!("{key}={value}\n"),
    }
}

/// The directories that systemd makes for the original, such as `("STATE_DIRECTORY", ["/var/lib/web"])`, for each of the
/// [`DIRECTORIES`] that the original uses.
fn managed_directories(original: &Unit) -> io::Result<Vec<(&'static str, Vec<PathBuf>)>> {
    let properties = original.show(&DIRECTORIES.map(|(setting, ..)| setting).join(","))?;
    let with_paths = |(setting, parent, variable): (&str, &str, &'static str)| {
        // An entry is the name of a directory, which may be followed by a colon and the name of a link to it.
        let path_of =
            |entry: &String| Path::new(parent).join(entry.split(':').next().unwrap_or_default());
        (variable, split_unit_list(properties.get(setting)).iter().map(path_of).collect::<Vec<_>>())
    };
    Ok(DIRECTORIES.map(with_paths).into_iter().filter(|(_, paths)| !paths.is_empty()).collect())
}

/// The unit file that clones `original`. It shares the network of `main`, the clone's main unit.
fn unit_file_text(
    original: &Unit,
    main: &Unit,
    view: &View,
    tree: &SealedTree,
) -> io::Result<String> {
    let mut lines = vec![
        format!("[Unit]\nDescription=A clone of {}\nJoinsNamespaceOf={}\n", original.0, main.0),
        format!("[Service]\n{}", kept_settings(&systemctl(&["cat", "--", &original.0])?, tree)),
        format!("RootDirectory={}\nMountAPIVFS=yes", tree.root().display()),
        "PrivateNetwork=yes\nPrivateIPC=yes\nProtectSystem=strict\nProtectHome=read-only"
            .to_owned(),
    ];
    // systemd does not set these variables, because their settings were dropped.
    for (variable, paths) in managed_directories(original)? {
        let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        lines.push(format!(
            "Environment={}",
            quote_unit_setting(format!("{variable}={}", paths.join(":")).as_ref())
        ));
    }
    lines.extend(view.binds().map(|BindMount { source, path, may_be_missing }| {
        format!(
            "BindPaths={}{}:{}",
            if may_be_missing { "-" } else { "" },
            quote_unit_setting(source),
            quote_unit_setting(path)
        )
    }));
    Ok(lines.join("\n") + "\n")
}

/// Writes the units of a cloned service. It does nothing for any other application.
pub fn install(settings: &Settings) -> Result<(), GuardError> {
    let (Some(origin), Workload::Units { units, .. }, Some(view)) =
        (settings.mode.clone_spec(), &settings.workload, View::from_settings(settings))
    else {
        return Ok(());
    };
    // `origin.units` are the original's services, and `units` are the clone's, in the same order.
    for (original, unit) in origin.units.iter().zip(units.all()) {
        check_clonable(original)?;
        let write_and_load = || {
            let tree = SealedTree::for_application(&settings.name);
            let text = unit_file_text(original, &units.main, &view, &tree)?;
            write_unit_file(&Path::new(UNITS).join(&unit.0), &text)?;
            // This reloads systemd, unless it has the present version of the file, which is named after the unit.
            unit.reload_unless_loaded(&unit.0)
        };
        write_and_load().map_err(|error| unit.failure(error.to_string()))?;
    }
    Ok(())
}

/// Removes the unit files of a clone.
pub fn uninstall(units: &[Unit]) {
    for unit in units {
        // The file is missing if the clone has not been set up on this machine since the boot.
        let _ = fs::remove_file(Path::new(UNITS).join(&unit.0));
    }
}

/// Makes the directories that systemd would make for the original, inside the clone's private ones.
pub(super) fn make_directories(original: &Unit, view: &View) -> io::Result<()> {
    let properties = original.show("User")?;
    let owner = match properties.get("User") {
        "" => None,
        name => Some(User::named(name)?),
    };
    let (uid, gid) = owner.map(|user| (user.uid, user.gid)).unzip();
    for path in managed_directories(original)?.into_iter().flat_map(|(_, paths)| paths) {
        fs::create_dir_all(view.backing_path(&path))?;
        chown(view.backing_path(&path), uid, gid)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_keeps_how_the_service_runs_but_nothing_that_leaves_its_sandbox() {
        let printed = "# /usr/lib/systemd/system/web.service
[Unit]
Requires=mail.service
[Service]
# User=root
User = web
ExecStartPre=-+/bin/fix a+b
ExecStart=/bin/web \\
--port=80
RuntimeDirectory=web
ReadWritePaths=/srv/media
BindPaths=/srv/a:/a:norbind
BindReadOnlyPaths=-/srv/store.sock
[Install]
WantedBy=multi-user.target

# /etc/systemd/system/web.service.d/litefs-py.conf
[Service]
ExecCondition=+/usr/bin/litefs-py run-permit

# /etc/systemd/system/web.service.d/override.conf
[Service]
Environment=A=b
";
        let wanted = r#"User=web
ExecStartPre=-!/bin/fix a+b
ExecStart=/bin/web  --port=80
BindReadOnlyPaths="/x/sealed/root/srv/a":"/a":norbind
BindReadOnlyPaths=-"/x/sealed/root/srv/store.sock":"/srv/store.sock"
Environment=A=b
"#;
        assert_eq!(kept_settings(printed, &SealedTree::within("/x".as_ref())), wanted);
    }
}
