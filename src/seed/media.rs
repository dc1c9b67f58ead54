//! Writes the files that carry a seed to the machines: the seed itself, user data for cloud-init, and a disk image with
//! both.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::error::{SeedError, failed};
use crate::iso;
use crate::seed::Seed;
use litefs_py_base::durable;

/// The names of the three files that [`write()`] makes: the seed itself, its form for cloud-init, and the disk image.
pub const SEED_FILE: &str = "litefs-py.seed";
pub const USER_DATA_FILE: &str = "user-data";
pub const IMAGE_FILE: &str = "seed.iso";

/// Where litefs-py-seed.service expects the seed.
pub const SEED_PATH: &str = "/etc/litefs-py/seed";

/// cloud-init's source `NoCloud` reads a file system with this label.
const LABEL: &str = "CIDATA";

/// Without this, cloud-init writes a network configuration of its own, which hides the image's and has another DHCP
/// identity.
const NETWORK_CONFIG: &str = "config: disabled\n";

/// Quotes a text as a YAML string in ASCII. cloud-init rejects a whole file for one control character, also from U+0080
/// on.
fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|character| match character {
        '"' | '\\' => format!("\\{character}"),
        ' '..='~' => character.to_string(),
        _ => format!("\\U{:08x}", u32::from(character)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Returns the user data with which cloud-init installs the SSH keys, and writes the `encoded` seed to [`SEED_PATH`].
fn user_data(seed: &Seed, encoded: &str) -> String {
    let keys: String = seed.ssh_keys.iter().map(|key| ["\n  - ", &quoted(key)].concat()).collect();
    let keys = if keys.is_empty() { keys } else { format!("ssh_authorized_keys:{keys}\n") };
    format!(
        "#cloud-config\n\
         preserve_hostname: true\n\
         disable_root: false\n\
         ssh_deletekeys: false\n\
         {keys}\
         write_files:\n  - path: {SEED_PATH}\n    permissions: \"0600\"\n    encoding: b64\n    content: {}\n",
        STANDARD.encode(encoded)
    )
}

/// Writes all three files, which only their owner can read.
pub fn write(seed: &Seed, directory: &Path) -> Result<(), SeedError> {
    let encoded = seed.encode()?;
    let user_data = user_data(seed, &encoded);
    // With a new id, cloud-init also writes the seed of a machine that has booted before.
    let meta_data = format!("instance-id: litefs-py-{}-{}\n", seed.cluster, seed.expires_seconds);
    let encoded = encoded.as_bytes();
    let user_data = user_data.as_bytes();
    let image = iso::image(
        LABEL,
        &[
            (SEED_FILE, encoded),
            ("meta-data", meta_data.as_bytes()),
            ("network-config", NETWORK_CONFIG.as_bytes()),
            (USER_DATA_FILE, user_data),
        ],
    );
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(failed("create", directory))?;
    for (name, bytes) in [(SEED_FILE, encoded), (USER_DATA_FILE, user_data), (IMAGE_FILE, &image)] {
        durable::write_with_mode(directory, name, 0o600, bytes)
            .map_err(failed("write", &directory.join(name)))?;
    }
    Ok(())
}
