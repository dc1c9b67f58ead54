//! `litefs-py native`: the library with which programs read at native speed. Its source is in `native/`, and keeps
//! Rules 40 to 42.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use sha2::{Digest, Sha256};

use super::output::print;
use super::{Exit, Failure, file_failure};
use crate::core::hex;

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/native.so"));

/// Where packages have it, from the folder above the program's.
const PACKAGED: &str = "lib/litefs-py/native.so";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Write the library to this file; `-` is standard output. By default the package's own is used, or one in the user's
    /// cache folder.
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
    if !is_library(&whole) {
        write(&whole).map_err(failed)?;
    }
    print(&format!("{}\n", whole.display()))
}

fn is_library(path: &Path) -> bool {
    fs::read(path).is_ok_and(|bytes| bytes == LIBRARY)
}

fn packaged() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.ancestors().nth(2)?.join(PACKAGED))
        .filter(|path| is_library(path))
}

fn cached() -> Option<PathBuf> {
    let named = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let folder = named.or_else(|| Some(env::home_dir()?.join(".cache")))?;
    Some(folder.join(format!("litefs-py/native-{}.so", hex(&Sha256::digest(LIBRARY)[..8]))))
}

/// By a rename, since programs may have the old file mapped.
fn write(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let new = path.with_added_extension(format!("{:08x}", rand::random::<u32>()));
    fs::write(&new, LIBRARY)
        .and_then(|()| fs::rename(&new, path))
        .inspect_err(|_| _ = fs::remove_file(&new))
}
