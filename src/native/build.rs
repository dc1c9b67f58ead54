//! Compiles the native library, which the program carries within itself, and finds the commit for `--version`.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a compiler, and fails unless that succeeds.
fn run(command: &mut Command) -> Result<(), Box<dyn Error>> {
    if command.status()?.success() { Ok(()) } else { Err(format!("{command:?} has failed").into()) }
}

/// The commit that is being built, from `LITEFS_PY_COMMIT`, which packagers set, or from Git. A source archive has
/// neither.
fn commit() -> Option<String> {
    println!("cargo::rerun-if-env-changed=LITEFS_PY_COMMIT");
    if let Ok(commit) = env::var("LITEFS_PY_COMMIT") {
        return Some(commit);
    }
    let git = |arguments: &[&str]| {
        let done = Command::new("git")
            .args(["--git-dir=.git", "rev-parse"])
            .args(arguments)
            .output()
            .ok()?;
        done.status.success().then(|| String::from_utf8_lossy(&done.stdout).trim().to_owned())
    };
    // This file grows with each commit and each checkout.
    if let Some(log) = git(&["--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["--short=7", "HEAD"])
}

fn main() -> Result<(), Box<dyn Error>> {
    let commit = commit().map_or_default(|commit| format!(" ({commit})"));
    println!("cargo::rustc-env=LITEFS_PY_VERSION={}{commit}", env::var("CARGO_PKG_VERSION")?);
    println!("cargo::rerun-if-changed=src/native");
    // Only the compiler's path is taken, because the flags of a static program do not suit a shared library.
    let compiler = cc::Build::new().try_get_compiler()?.path().to_owned();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // C23, under the name that the GCC 12 behind Debian 12's musl-gcc knows too.
    let mut flags = vec!["-c", "-std=gnu2x", "-O2", "-fPIC", "-fno-stack-protector"];
    if env::var("CARGO_CFG_TARGET_ARCH")? == "aarch64" {
        // Outline atomics would need libgcc.
        flags.push("-mno-outline-atomics");
    }
    // Linking is a step of its own, because Zig finds no headers with -nostdlib.
    let mut link = Command::new(&compiler);
    for name in ["library", "read_locks", "frames", "write_queue", "connections"] {
        let object = out.join(format!("{name}.o"));
        run(Command::new(&compiler)
            .args(&flags)
            .args([&format!("src/native/{name}.c"), "-o"])
            .arg(&object))?;
        link.arg(object);
    }
    run(link
        .args(["-s", "-shared", "-nostdlib", "-Wl,-z,nodelete", "-o"])
        .arg(out.join("native.so")))
}
