//! Reads configuration files, and other small files that an operator names.

use std::path::Path;

use super::{Exit, Failure};
use litefs_py_base::config::{Config, ConfigError, parse};
use litefs_py_base::text;

/// Where the configuration is by default.
pub const CONFIG_PATH: &str = "/etc/litefs-py/config.yml";

/// At most this many bytes of a file are read.
const FILE_BYTES_MAX: u64 = 2 << 20;

/// Reads and checks a configuration file.
pub fn load_config(path: &Path) -> Result<Config, Failure> {
    let text = read_file(path).map_err(|Failure { exit, message }| {
        let advice = match exit {
            Exit::NoPermission => "; run this as root, or as the node's user",
            _ if path.is_dir() => "; --config names a file, and --dir the directory of a dev cluster",
            _ if !path.exists() => {
                "; litefs-py init or join sets this machine up, and --dir names a cluster of litefs-py dev"
            }
            _ => "",
        };
        Failure::new(Exit::Config, message + advice)
    })?;
    parse(&text).map_err(|error| config_failure(path, &error))
}

/// One line for each problem of this file.
pub fn config_failure(path: &Path, error: &ConfigError) -> Failure {
    let lines: Vec<String> =
        error.0.iter().map(|problem| format!("{}: {problem}", path.display())).collect();
    Failure::new(Exit::Config, lines.join("\n"))
}

/// The text of a file, in whichever encoding its editor saved it.
pub fn read_file(path: &Path) -> Result<String, Failure> {
    text::decode(&read_bytes(path)?)
        .map_err(|error| Failure::new(Exit::Data, format!("{}: {error}", path.display())))
}

pub fn read_bytes(path: &Path) -> Result<Vec<u8>, Failure> {
    use std::io::Read;
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|error| {
            let exit = match error.kind() {
                std::io::ErrorKind::PermissionDenied => Exit::NoPermission,
                _ => Exit::Io,
            };
            Failure::new(exit, format!("cannot read {}: {error}", path.display()))
        })?;
    Ok(bytes)
}
