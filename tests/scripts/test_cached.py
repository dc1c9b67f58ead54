"""A second checkout takes its dependencies from the cache, and never our own crates."""

import shutil
import subprocess
import sys

from runner import ROOT

CONFIG = '[source.crates-io]\nreplace-with = "here"\n[source.here]\ndirectory = "{}"\n'
PACKAGE = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2021"\n'


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def compiled_in(checkout):
    """The crates that a build of a new checkout compiles."""
    files = {
        "Cargo.toml": PACKAGE.format("ours") + '[dependencies]\ntheirs = "1"\n',
        "src/lib.rs": "pub use theirs::MADE;",
        ".cargo/config.toml": CONFIG.format(checkout.with_name("vendor")),
        "cached/in/script.py": (ROOT / "tests/scripts/cached.py").read_text(),
        "target/CACHEDIR.TAG": "",
    }
    write(checkout, files)
    shutil.copy(ROOT / "rust-toolchain.toml", checkout)
    (checkout / "target/dependencies").symlink_to(checkout.with_name("cache"))
    subprocess.run(["cargo", "generate-lockfile", "-q"], cwd=checkout, check=True)
    command = [sys.executable, "cached/in/script.py", "debug", "cargo", "build", "--color=never"]
    command += ["--target-dir=target"]
    said = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=True).stderr
    return [line.split()[1] for line in said.splitlines() if "Compiling" in line]


def test_a_second_checkout_compiles_only_our_crates(tmp_path):
    script = (
        'fn main() { std::fs::write(std::env::var("OUT_DIR").unwrap() + "/made", "").unwrap() }'
    )
    files = {
        "Cargo.toml": PACKAGE.format("theirs"),
        ".cargo-checksum.json": '{"files": {}, "package": "0"}',
        "build.rs": script,
        "src/lib.rs": 'pub const MADE: &str = include_str!(concat!(env!("OUT_DIR"), "/made"));',
    }
    write(tmp_path / "vendor/theirs", files)
    (tmp_path / "cache").mkdir()
    assert compiled_in(tmp_path / "first") == ["theirs", "ours"]
    shutil.rmtree(tmp_path / "first")
    assert compiled_in(tmp_path / "second") == ["ours"]
