#!/usr/bin/env python3
"""Makes the Debian package of the static program, by dpkg-deb: target/packages/litefs-py_VERSION_ARCH.deb.

    images/packaging/deb.py [--version 0.6.0] [--revision 1]     wants dpkg-deb, readelf
    LITEFS_PY_STATIC=/path images/packaging/deb.py               of another program than `make static` builds
    LITEFS_PY_ARCH=aarch64 images/packaging/deb.py               for another architecture; wants qemu-user

It contains LiteFS, unless python/litefs-py/build_litefs.py cannot build it. Standard library only.
"""

import argparse
import gzip
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from common import (
    BUILT,
    LEVEL,
    MACHINE,
    ROOT,
    architecture,
    emulator,
    license_files,
    litefs_files,
    made_whole,
    named,
    packaged_program,
    time_of_the_source,
    version,
)

HERE = Path(__file__).resolve().parent
SCRIPTS = ["postinst", "prerm", "postrm"]
UNITS = [
    "litefs-py.service",
    "litefs-py-apps.service",
    "litefs-py-covers.service",
    "litefs-py-seed.path",
    "litefs-py-seed.service",
    "litefs-py-stop.service",
    "litefs-py-upgrade.service",
    "litefs-py-witness.service",
    "litefs-py.target",
]
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/litefs-py",
    "zsh": "usr/share/zsh/vendor-completions/_litefs-py",
    "fish": "usr/share/fish/vendor_completions.d/litefs-py.fish",
}
# The administrator may edit these files, and an upgrade keeps the edits. Never change them, not even a comment: dpkg
# would stop the upgrade to ask whose version to keep. Only root may read them, because they can hold the keys of a bucket.
CONFFILES = {"etc/default/litefs-py": HERE / "deb" / "default"}
# The lowest level is for tests, and gzip is several times as fast as xz there.
COMPRESSION = ["-Zxz" if LEVEL > 1 else "-Zgzip", f"-z{LEVEL}"]


def install(source, root, path, mode=0o644):
    target = root / path
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)
    target.chmod(mode)


def compressed(data, root, path):
    target = root / path
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(gzip.compress(data, mtime=0))


def write_files(root: Path, files: dict[str, tuple[bytes, int]]) -> None:
    for path, (data, mode) in files.items():
        target = root / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(data)
        target.chmod(mode)


def write_manual(command, root):
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([*command, "man", directory], check=True, stdout=subprocess.DEVNULL)
        for page in sorted(Path(directory).iterdir()):
            compressed(page.read_bytes(), root, f"usr/share/man/man1/{page.name}.gz")


def write_completions(command, root):
    for shell, path in COMPLETIONS.items():
        text = subprocess.run([*command, "completions", shell], check=True, capture_output=True)
        target = root / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(text.stdout)


def write_documents(root, full_version):
    directory = "usr/share/doc/litefs-py"
    compressed((ROOT / "CHANGELOG.md").read_bytes(), root, f"{directory}/changelog.gz")
    install(ROOT / "README.md", root, f"{directory}/README.md")
    for page in sorted((ROOT / "docs").rglob("*.md")):
        install(page, root, f"{directory}/{page.relative_to(ROOT)}")


def write_control(root, full_version):
    control = root / "DEBIAN"
    control.mkdir()
    size = sum(f.stat().st_size for f in root.rglob("*") if f.is_file())
    text = (HERE / "deb" / "control").read_text()
    facts = {"VERSION": full_version, "ARCHITECTURE": architecture(), "SIZE": str(size // 1024)}
    for name, value in facts.items():
        text = text.replace(f"@{name}@", value)
    (control / "control").write_text(text)
    (control / "conffiles").write_text("".join(f"/{path}\n" for path in CONFFILES))
    for script in SCRIPTS:
        install(HERE / "deb" / script, root, f"DEBIAN/{script}", 0o755)


def fill(root, full_version):
    program = packaged_program()
    install(program, root, "usr/bin/litefs-py", 0o755)
    for unit in UNITS:
        install(HERE / unit, root, f"usr/lib/systemd/system/{unit}")
    install(HERE / "litefs-py.preset", root, "usr/lib/systemd/system-preset/80-litefs-py.preset")
    install(HERE / "litefs-py.sysusers", root, "usr/lib/sysusers.d/litefs-py.conf")
    install(HERE / "exec.conf", root, "usr/share/litefs-py/exec.conf")
    install(HERE / "deb/apparmor-fusermount3", root, "usr/share/litefs-py/apparmor-fusermount3")
    for path, source in CONFFILES.items():
        install(source, root, path, 0o600)
    # Only the program itself has the native library for its architecture.
    command = [*emulator(MACHINE), program]
    library = [*command, "native", "--to", root / "usr/lib/litefs-py/native.so"]
    subprocess.run(library, check=True, stdout=subprocess.DEVNULL, umask=0o022)
    write_manual(command, root)
    write_completions(command, root)
    # LiteFS stays off PATH, so that it does not get in the way of another one.
    write_files(root, litefs_files("usr/lib/litefs-py/litefs") | license_files())
    write_documents(root, full_version)
    write_control(root, full_version)


def settle(root, seconds):
    """Gives all directories the same mode, and all files the same time."""
    root.chmod(0o755)
    for path in [*root.rglob("*"), root]:
        if path.is_dir():
            path.chmod(0o755)
        os.utime(path, (seconds, seconds))


def make(upstream, revision):
    full_version = f"{upstream}-{revision}"
    seconds = time_of_the_source()
    package = BUILT / f"litefs-py_{full_version}_{architecture()}.deb"
    with tempfile.TemporaryDirectory() as directory, made_whole(package) as part:
        root = Path(directory)
        fill(root, full_version)
        settle(root, seconds)
        subprocess.run(
            ["dpkg-deb", "--root-owner-group", *COMPRESSION, "--build", root, part],
            check=True,
            stdout=subprocess.DEVNULL,
            env={**os.environ, "SOURCE_DATE_EPOCH": str(seconds)},
        )
    return package


def main():
    arguments = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    arguments.add_argument(
        "--version", default=version(), help="the program's, as the package says it"
    )
    arguments.add_argument("--revision", default="1", help="Debian's part of the version")
    wanted = arguments.parse_args()
    package = make(wanted.version, wanted.revision)
    print(f"{named(package)}  {package.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
