//! `litefs-py native`: prints the path of the library with which programs read databases at native speed.
//!
//! The library is built from `src/native/`, and embedded in this program. The command uses the package's copy if that is
//! identical, and otherwise writes one. It refuses a default path that another user could change.

use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{env, fs};

use sha2::{Digest, Sha256};

use super::output::{eprint_line, print};
use super::{Exit, Failure, file_failure};
use litefs_py_base::hex;

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/native.so"));

/// The library's path in packages, relative to the parent of the program's directory.
const PACKAGED: &str = "lib/litefs-py/native.so";

/// The arguments of `litefs-py native`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Write the library to this file, or to standard output with `-`. By default, the package's copy is used, or else
    /// one in the user's cache directory.
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let path = args.to.clone().or_else(packaged).or_else(cached).ok_or_else(|| {
        Failure::new(Exit::Usage, "HOME is not set; say where the library is to go, with --to FILE")
    })?;
    let failed = |error| file_failure("write", &path, &error);
    if path == Path::new("-") {
        return io::stdout().write_all(LIBRARY).and_then(|()| io::stdout().flush()).map_err(failed);
    }
    let whole = std::path::absolute(&path).map_err(failed)?;
    if let Some(directory) = whole.parent().and_then(open_to_others) {
        let why = format!("another user could replace the library through {}", directory.display());
        if args.to.is_none() {
            let advice =
                "remove that permission, or name a file in a directory of your own with --to";
            return Err(Failure::new(Exit::NoPermission, format!("{why}; {advice}")));
        }
        eprint_line(&format!("warning: {why}"));
    }
    if !is_library(&whole) || open_to_others(&whole).is_some() {
        write(&whole).map_err(failed)?;
    }
    print(&format!("{}\n", whole.display()))
}

fn is_library(path: &Path) -> bool {
    fs::read(path).is_ok_and(|bytes| bytes == LIBRARY)
}

/// Returns the first component of a path that another user could change. Programs would run whatever is there with
/// their own rights. A user who could replace this program is trusted anyway.
fn open_to_others(path: &Path) -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let group = rustix::process::getegid().as_raw();
    let program = env::current_exe().unwrap_or_default();
    let packager = program.metadata().map_or(0, |program| program.uid());
    let is_open = |found: fs::Metadata| {
        let is_sticky = found.is_dir() && found.mode() & libc::S_ISVTX != 0;
        // Many systems give each user a group of their own, and the umask 002.
        let writers = if found.gid() == group { 0o002 } else { 0o022 };
        ![0, user, packager].contains(&found.uid())
            || (found.mode() & writers != 0 && !is_sticky && !found.is_symlink())
    };
    let real = path.ancestors().find_map(|part| part.canonicalize().ok()).unwrap_or_default();
    let mut parts =
        path.ancestors().chain(real.ancestors()).filter(|part| !program.starts_with(part));
    parts.find(|part| part.symlink_metadata().is_ok_and(is_open)).map(Path::to_owned)
}

/// Returns the path of the package's copy, if that is this very library and no other user can replace it.
fn packaged() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.ancestors().nth(2)?.join(PACKAGED))
        .filter(|path| is_library(path) && open_to_others(path).is_none())
}

/// Returns the path for a copy in the user's cache directory, which has the library's hash in its name.
fn cached() -> Option<PathBuf> {
    let named = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let directory = named.or_else(|| Some(env::home_dir()?.join(".cache")))?;
    Some(directory.join(format!("litefs-py/native-{}.so", hex(&Sha256::digest(LIBRARY)[..8]))))
}

/// Writes by renaming, because programs may have the old file mapped.
fn write(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(directory)
    })?;
    let new = path.with_added_extension(format!("{:08x}", rand::random::<u32>()));
    let write_and_rename = || {
        let mut file = fs::File::options().write(true).create_new(true).mode(0o644).open(&new)?;
        file.write_all(LIBRARY)?;
        drop(file);
        fs::rename(&new, path)
    };
    write_and_rename().inspect_err(|_| _ = fs::remove_file(&new))
}
