//! Exports a container image to the [`Store`] on the replicated mount, for machines that cannot pull it from a registry.
//!
//! The output of `docker save` is a tar file. It is cut into pieces so that each layer is a file of its own, and the
//! store names each file after its hash. Two versions of an image then share most files, and neither the other machines
//! nor the backup get those again. Concatenating the pieces gives the input for `docker load`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::Value;

use super::Store;
use super::project_copy::ImageArchive;
use super::store::nameless_file;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tool;

/// A tar file consists of blocks of this size.
const BLOCK_BYTES: u64 = 512;
/// The field of a tar header that has the entry's size, in octal (`pax(1p)`, "ustar Interchange Format").
const SIZE_FIELD: Range<usize> = 124..136;

/// A member of the tar file below this size gets no piece of its own, and stays with the headers around it.
const LAYER_BYTES_MIN: u64 = 64 << 10;

/// The size of the member that this header announces. GNU tar and Go write a size from 8 GiB on in base 256.
fn member_bytes(header: &[u8]) -> Option<u64> {
    let field = header.get(SIZE_FIELD)?;
    match field.split_first()? {
        (0x80, _) => field.last_chunk().copied().map(u64::from_be_bytes),
        _ => u64::from_str_radix(str::from_utf8(field).ok()?.trim_matches(['\0', ' ']), 8).ok(),
    }
}

/// Returns the byte ranges of the pieces. They cover the whole file, even if it is no valid tar file.
fn pieces_of(archive: &File) -> io::Result<Vec<Range<u64>>> {
    let len = archive.metadata()?.len();
    let mut cuts = vec![0];
    let mut header = [0; BLOCK_BYTES as usize];
    let mut at = 0;
    while at + BLOCK_BYTES <= len {
        archive.read_exact_at(&mut header, at)?;
        at += BLOCK_BYTES;
        let Some(bytes) = member_bytes(&header).filter(|bytes| *bytes <= len - at) else { break };
        if bytes >= LAYER_BYTES_MIN {
            cuts.extend([at, at + bytes]);
        }
        at += bytes.next_multiple_of(BLOCK_BYTES);
    }
    cuts.push(len);
    Ok(cuts.windows(2).map(|pair| pair[0]..pair[1]).collect())
}

/// Fails if the export lacks a layer or its configuration. With containerd's image store, `docker save` leaves out the
/// layers that it has only in unpacked form (moby, issue 49473).
fn check_layers(archive: &File, name: &str) -> Result<(), GuardError> {
    let tar = |words: &[&str]| {
        let mut input = archive.try_clone()?;
        io::Seek::rewind(&mut input)?;
        tool::output(tool::command("tar").arg("--file=-").args(words).stdin(input))
    };
    let names = tar(&["--list"]).map_err(failed("read the export of", name.as_ref()))?;
    // An archive without a readable manifest is refused below.
    let manifest = tar(&["--extract", "--to-stdout", "manifest.json"]).unwrap_or_default();
    let manifest: Value = serde_json::from_str(&manifest).unwrap_or_default();
    let is_there = |layer: &Value| names.lines().any(|name| layer == name);
    if is_there(&manifest[0]["Config"])
        && manifest[0]["Layers"].as_array().into_iter().flatten().all(is_there)
    {
        return Ok(());
    }
    Err(GuardError::Input(format!(
        "Docker cannot export the image {name}, because it lacks the packed form of a layer; remove the images that share its layers, and pull it again"
    )))
}

impl ImageArchive {
    /// Stores an image of this machine, which the user calls `name`. The export needs room in the local directory
    /// `beside`.
    pub fn save(
        reference: &str,
        name: &str,
        store: &Store,
        beside: &Path,
    ) -> Result<Self, GuardError> {
        let cannot_export = failed("export the image to", beside);
        let archive = nameless_file(beside)?;
        let output = archive.try_clone().map_err(&cannot_export)?;
        tool::output(tool::command("docker").args(["save", reference]).stdout(output))
            .map_err(cannot_export)?;
        check_layers(&archive, name)?;
        Self::store(&archive, store)
    }

    fn store(archive: &File, store: &Store) -> Result<Self, GuardError> {
        let pieces = pieces_of(archive).map_err(GuardError::system("read the exported image"))?;
        let ids = pieces.iter().map(|piece| store.put_part(archive, piece));
        ids.collect::<Result<_, _>>().map(Self::Pieces)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn packed(top: &Path, names: &[&str]) -> File {
        let mut tar = tool::command("tar");
        tool::output(tar.current_dir(top).args(["-cf", "image.tar"]).args(names)).unwrap();
        File::open(top.join("image.tar")).unwrap()
    }

    fn read_back(archive: &ImageArchive, store: &Store, beside: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        store.open(archive.ids(), beside).unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn an_exported_image_that_lacks_a_layer_is_refused() {
        let top = tempfile::tempdir().unwrap();
        let manifest = r#"[{"Config": "config", "Layers": ["first", "second"]}]"#;
        for name in ["manifest.json", "config", "first", "second"] {
            fs::write(top.path().join(name), manifest).unwrap();
        }
        let check = |names: &[&str]| check_layers(&packed(top.path(), names), "notes:1");
        assert!(check(&["manifest.json", "config", "first", "second"]).is_ok());
        assert!(check(&["manifest.json", "config", "first"]).is_err());
        assert!(check(&["config"]).is_err());
    }

    #[test]
    fn a_second_version_stores_only_what_has_changed_and_repairs_the_rest() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path();
        let store = Store::new(top, "web");
        fs::write(top.join("base"), vec![1; 1_000_001]).unwrap();
        let version = |text: &str| {
            fs::write(top.join("code"), text).unwrap();
            let archive = ImageArchive::store(&packed(top, &["code", "base"]), &store).unwrap();
            assert!(read_back(&archive, &store, top) == fs::read(top.join("image.tar")).unwrap());
            archive
        };
        let base = store.path_of(&version("one").ids()[1]);
        let written = base.metadata().unwrap();
        assert_eq!(written.len(), 1_000_001);
        version(&"two".repeat(1000));
        assert_eq!(base.metadata().unwrap().ino(), written.ino());
        assert!(litefs_py_guard::tree::TreeSize::at(base.parent().unwrap()).bytes < 1_050_000);
        fs::write(&base, "damaged").unwrap();
        version("three");
    }

    #[test]
    fn an_archive_in_one_file_and_one_that_is_not_understood_come_back_whole() {
        let top = tempfile::tempdir().unwrap();
        let store = Store::new(top.path(), "web");
        let content = vec![b'7'; 5000];
        let id = store.put(&mut &content[..]).unwrap();
        let whole: ImageArchive = serde_json::from_value(id.clone().into()).unwrap();
        let cut = ImageArchive::store(&File::open(store.path_of(&id)).unwrap(), &store).unwrap();
        for archive in [whole, cut] {
            assert_eq!(read_back(&archive, &store, top.path()), content);
        }
    }
}
