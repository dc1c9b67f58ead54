//! Reads configuration files, and other small files that an operator names.

use std::path::Path;

use serde_json::Value;

use super::{Exit, Failure};
use litefs_py_base::text;
use litefs_py_config::{Config, ConfigError, parse, parse_unchecked, parse_value};

/// Where the configuration is by default.
pub const CONFIG_PATH: &str = "/etc/litefs-py/config.yml";

/// At most this many bytes of a file are read.
const FILE_BYTES_MAX: u64 = 2 << 20;

/// Reads and checks a configuration file. The settings in `config.override.yml` beside a `config.yml` take precedence.
pub fn load_config(path: &Path) -> Result<Config, Failure> {
    let overrides = path.with_extension("override.yml");
    // A link to a missing file is an error, because the node would otherwise run with other settings.
    if overrides.symlink_metadata().is_err() {
        return load_own_config(path);
    }
    let own = parse_unchecked(&read_config(path)?).map_err(|error| config_failure(path, &error))?;
    with_overrides(path, &own, &overrides)
}

/// Merges the file `overrides` into `own`, which is the content of `path`, and checks the result.
fn with_overrides(path: &Path, own: &Config, overrides: &Path) -> Result<Config, Failure> {
    let mut whole = serde_json::to_value(own)
        .map_err(|error| Failure::new(Exit::Config, format!("{}: {error}", path.display())))?;
    let settings =
        parse_value(&read_config(overrides)?).map_err(|error| config_failure(overrides, &error))?;
    // A file with only comments changes nothing.
    if !settings.is_null() {
        merge(&mut whole, settings);
    }
    parse(&whole.to_string()).map_err(|mut error| {
        // The line numbers refer to the merged text, and so to neither file.
        for problem in &mut error.0 {
            problem.at = None;
        }
        config_failure(format!("{} with {}", path.display(), overrides.display()).as_ref(), &error)
    })
}

/// Checks a configuration that is about to be written, together with the overrides beside its file.
pub fn check_with_overrides(path: &Path, own: &Config) -> Result<Config, Failure> {
    let overrides = path.with_extension("override.yml");
    if overrides.symlink_metadata().is_err() {
        return Ok(own.clone());
    }
    with_overrides(path, own, &overrides)
}

/// Reads and checks a configuration file without the overrides beside it.
pub fn load_own_config(path: &Path) -> Result<Config, Failure> {
    parse(&read_config(path)?).map_err(|error| config_failure(path, &error))
}

/// Merges `settings` into `whole`. Sections are merged by key, and any other value, including a list, is replaced.
fn merge(whole: &mut Value, settings: Value) {
    match (whole, settings) {
        (Value::Object(whole), Value::Object(settings)) => {
            for (key, value) in settings {
                merge(whole.entry(key).or_insert(Value::Null), value);
            }
        }
        (whole, settings) => *whole = settings,
    }
}

/// Reads the text of a configuration file. A failure gets advice on its likely cause.
fn read_config(path: &Path) -> Result<String, Failure> {
    read_file(path).map_err(|Failure { exit, message }| {
        let advice = match exit {
            Exit::NoPermission => "; run this as root, or as the node's user",
            _ if path.is_dir() => "; --config names a file, and --dir the directory of a dev cluster",
            _ if !path.exists() => {
                "; litefs-py init or join sets this machine up, and --dir names a cluster of litefs-py dev"
            }
            _ => "",
        };
        Failure::new(Exit::Config, message + advice)
    })
}

/// Returns a failure with one line for each problem of the file.
pub fn config_failure(path: &Path, error: &ConfigError) -> Failure {
    let lines: Vec<String> =
        error.0.iter().map(|problem| format!("{}: {problem}", path.display())).collect();
    Failure::new(Exit::Config, lines.join("\n"))
}

/// Reads the text of a file, in whichever encoding its editor has saved it.
pub fn read_file(path: &Path) -> Result<String, Failure> {
    text::decode(&read_bytes(path)?)
        .map_err(|error| Failure::new(Exit::Data, format!("{}: {error}", path.display())))
}

/// Reads the first [`FILE_BYTES_MAX`] bytes of a file.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, Failure> {
    use std::io::Read;
    let failed = |error: std::io::Error| {
        let exit = match error.kind() {
            std::io::ErrorKind::PermissionDenied => Exit::NoPermission,
            _ => Exit::Io,
        };
        Failure::new(exit, format!("cannot read {}: {error}", path.display()))
    };
    let file = std::fs::File::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    Ok(bytes)
}
