//! Opens the secrets that a configuration names, as the node will when it needs them.

use std::convert::Infallible;
use std::fmt::Display;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use litefs_py_api::{TokenFileError, read_token_now};
use litefs_py_backup::{BackupError, Target};
use litefs_py_base::report::doctor::Check;
use litefs_py_base::text;
use litefs_py_config::{BackupTarget, Config};

/// Returns a check for each file with a token, a key, credentials or a secret, and for each URL that is wrong.
pub fn secrets(config: &Config) -> Vec<Check> {
    let token = config.api.token_file.iter();
    let mut checks: Vec<_> =
        token.map(|path| file("api.token_file", path, || read_token_now(path).map(drop))).collect();
    for target in &config.backup.targets {
        let open = |settings: BackupTarget| match Target::open(&settings) {
            // The node's environment may have the credentials.
            Ok(_) | Err(BackupError::NoCredentials { .. }) => Ok(()),
            Err(error) => Err(error),
        };
        let plain = || BackupTarget::at(&target.url);
        if let Err(why) = open(plain()) {
            checks.push(Check::wrong("backup.targets", why.to_string(), "correct the URL"));
            continue;
        }
        checks.extend(target.credentials.iter().map(|path| {
            file("backup.targets: credentials", path, || {
                open(BackupTarget { credentials: Some(path.clone()), ..plain() })
            })
        }));
        checks.extend(target.key_file.iter().map(|path| {
            let in_directory =
                BackupTarget { key_file: Some(path.clone()), ..BackupTarget::at("file:///") };
            file("backup.targets: key_file", path, || open(in_directory))
        }));
    }
    for path in config.webhooks.iter().filter_map(|webhook| webhook.secret_file.as_deref()) {
        let read = || -> Result<(), TokenFileError> {
            text::token(&std::fs::read(path)?)?;
            Ok(())
        };
        checks.push(file("webhooks: secret_file", path, read));
    }
    for (key, url) in config.secret_urls() {
        checks.extend(url.file().map(|path| file(key, path, || crate::read_url(url).map(drop))));
    }
    let misread = config.url_errors();
    checks.extend(misread.map(|(key, why)| Check::wrong(key, why.to_string(), "correct the URL")));
    checks.extend(config.litefs.binary.iter().map(|path| readable("litefs.binary", path)));
    checks
}

/// Checks that the files for TLS between the nodes can be read. A machine that has none of them is not set up yet,
/// which is no fault of the configuration.
pub fn certificates(config: &Config) -> Vec<Check> {
    let tls = &config.mesh.tls;
    let files =
        [("mesh.tls.ca", &tls.ca), ("mesh.tls.cert", &tls.cert), ("mesh.tls.key", &tls.key)];
    if files.iter().all(|(_, path)| path.try_exists().is_ok_and(|exists| !exists)) {
        let found = format!("{} and the other certificates are not there yet", tls.cert.display());
        return vec![Check::warning("mesh.tls", found, "litefs-py init or join writes them")];
    }
    files.map(|(key, path)| readable(key, path)).into()
}

fn readable(key: &'static str, path: &Path) -> Check {
    file(key, path, || Ok::<(), Infallible>(()))
}

/// Checks that a file can be opened, and that `read` accepts its content.
fn file<E: Display>(key: &'static str, path: &Path, read: impl FnOnce() -> Result<(), E>) -> Check {
    let shown = path.display();
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Check::warning(key, format!("{shown}: {error}"), "run this as the node's user")
        }
        Err(error) => {
            Check::wrong(key, format!("{shown}: {error}"), "create the file, or correct its path")
        }
        Ok(_) => match read() {
            Ok(()) => Check::fine(key, format!("{shown} can be used")),
            Err(why) => Check::wrong(key, format!("{shown}: {why}"), "correct the file"),
        },
    }
}
