//! Compiles the native library, which the program carries within itself.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

fn run(command: &mut Command) -> Result<(), Box<dyn Error>> {
    if command.status()?.success() { Ok(()) } else { Err(format!("{command:?} has failed").into()) }
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=native");
    // Only its path: the flags of a static program do not fit a shared library.
    let compiler = cc::Build::new().try_get_compiler()?.path().to_owned();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut flags = vec!["-c", "-O2", "-fPIC", "-fno-stack-protector"];
    if env::var("CARGO_CFG_TARGET_ARCH")? == "aarch64" {
        // These would need libgcc.
        flags.push("-mno-outline-atomics");
    }
    // A step of its own, because Zig finds no headers with -nostdlib.
    let mut link = Command::new(&compiler);
    for name in ["library", "read_locks", "frames"] {
        let object = out.join(format!("{name}.o"));
        run(Command::new(&compiler)
            .args(&flags)
            .args([&format!("native/{name}.c"), "-o"])
            .arg(&object))?;
        link.arg(object);
    }
    run(link
        .args(["-s", "-shared", "-nostdlib", "-Wl,-z,nodelete", "-o"])
        .arg(out.join("native.so")))
}
