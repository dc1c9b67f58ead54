//! Compiles the native library, which the program carries within itself.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

const SOURCES: [&str; 3] = ["native/library.c", "native/read_locks.c", "native/frames.c"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=native");
    // Only its path: the flags of a static program do not fit a shared library.
    let mut compiler = Command::new(cc::Build::new().try_get_compiler()?.path());
    compiler.args(["-O2", "-s", "-shared", "-fPIC", "-nostdlib", "-fno-stack-protector"]);
    if env::var("CARGO_CFG_TARGET_ARCH")? == "aarch64" {
        // These would need libgcc.
        compiler.arg("-mno-outline-atomics");
    }
    let library = PathBuf::from(env::var("OUT_DIR")?).join("native.so");
    compiler.args(SOURCES).args(["-Wl,-z,nodelete", "-o"]).arg(library);
    if !compiler.status()?.success() {
        return Err(format!("{compiler:?} has failed").into());
    }
    Ok(())
}
