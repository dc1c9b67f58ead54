"""The Debian package has the right content, and is reproducible. vm-tests/debian/package_life.py tests it on a
machine."""

import hashlib
import os
import re
import subprocess
import sys

import pytest
from conftest import ROOT, need

from harness import run

MAKE = [sys.executable, ROOT / "images" / "packaging" / "deb.py"]
CONFFILE_MD5_OF_0_2_0 = "2ccb098d20c817c908819c2f30d2bfed"
# All installed files, except the man pages and the documentation.
FILES = {
    "/etc/default/litefs-py": "-rw-------",
    "/usr/bin/litefs-py": "-rwxr-xr-x",
    "/usr/lib/systemd/system/litefs-py.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-apps.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-covers.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-seed.path": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-seed.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-stop.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-upgrade.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py-witness.service": "-rw-r--r--",
    "/usr/lib/systemd/system/litefs-py.target": "-rw-r--r--",
    "/usr/lib/systemd/system-preset/80-litefs-py.preset": "-rw-r--r--",
    "/usr/lib/sysusers.d/litefs-py.conf": "-rw-r--r--",
    "/usr/lib/litefs-py/litefs": "-rwxr-xr-x",
    "/usr/lib/litefs-py/native.so": "-rw-r--r--",
    "/usr/share/litefs-py/apparmor-fusermount3": "-rw-r--r--",
    "/usr/share/litefs-py/exec.conf": "-rw-r--r--",
    "/usr/share/bash-completion/completions/litefs-py": "-rw-r--r--",
    "/usr/share/zsh/vendor-completions/_litefs-py": "-rw-r--r--",
    "/usr/share/fish/vendor_completions.d/litefs-py.fish": "-rw-r--r--",
}
PAGES = ("/usr/share/man/man1/litefs-py", "/usr/share/doc/litefs-py/")


def make(*options):
    told = run(*MAKE, *options, deadline=300)
    return ROOT / told.stdout.split()[0]


@pytest.fixture(scope="module")
def package(packaged_program):
    need("dpkg-deb", "readelf")
    return make()


def contents(package):
    """Returns the mode and the owner of each file."""
    lines = run("dpkg-deb", "--contents", package).stdout.splitlines()
    rows = [line.split(maxsplit=5) for line in lines]
    return {row[5].removeprefix("."): (row[0], row[1]) for row in rows if row[0][0] != "d"}


def test_the_package_has_the_expected_files(package, measured):
    found = contents(package)
    named = {path: mode for path, (mode, _) in found.items() if not path.startswith(PAGES)}
    assert named == FILES
    assert {owner for _, owner in found.values()} == {"root/root"}
    for page in ("litefs-py.1.gz", "litefs-py-node.1.gz", "litefs-py-unmount.1.gz"):
        assert f"/usr/share/man/man1/{page}" in found
    for page in (
        "copyright",
        "changelog.gz",
        "LiteFS-licenses.txt",
        "README.md",
        "docs/operate/members.md",
    ):
        assert f"/usr/share/doc/litefs-py/{page}" in found
    measured(f"Debian package: {package.stat().st_size / 1e6:.1f} MB")


def test_the_licences_cover_each_crate_in_the_program(package, tmp_path):
    run("dpkg-deb", "--extract", package, tmp_path)
    text = (tmp_path / "usr/share/doc/litefs-py/litefs-py-licenses.txt").read_text()
    options = ["--edges=normal,no-proc-macro", "--prefix=none", "--package=litefs-py"]
    target = "--target=x86_64-unknown-linux-musl"
    tree = run("cargo", "tree", "--locked", target, *options, cwd=ROOT, deadline=300).stdout
    # Our own crates have their path after the version.
    crates = set(re.findall(r"^(\S+) v(\S+)$", tree, re.MULTILINE))
    assert {"openraft", "ring", "mimalloc"} <= {name for name, _ in crates}
    assert [crate for crate in crates if "\n{} {} (".format(*crate) not in text] == []


def test_the_package_has_the_expected_control_fields(package):
    fields = ["Package", "Version", "Architecture", "Depends"]
    told = run(
        "dpkg-deb", "--show", "--showformat", "".join(f"${{{f}}}\n" for f in fields), package
    )
    name, version, architecture, depends = told.stdout.splitlines()
    import common

    assert (name, version) == ("litefs-py", f"{common.version()}-1")
    assert architecture == common.architecture()
    # The program is static, so it needs nothing that changes between Debian releases. Backups and webhooks over
    # HTTPS need the certificates.
    assert depends == "ca-certificates, passwd"
    # LiteFS mounts through fusermount3.
    assert "fuse3" in run("dpkg-deb", "--field", package, "Recommends").stdout
    told = run("dpkg-deb", "--info", package, "conffiles")
    assert told.stdout == "/etc/default/litefs-py\n"


def test_the_conffile_is_that_of_the_last_release(package, tmp_path):
    """If both the package and the administrator have changed it, dpkg asks, and an unattended upgrade fails."""
    run("dpkg-deb", "--extract", package, tmp_path)
    content = (tmp_path / "etc/default/litefs-py").read_bytes()
    assert hashlib.md5(content).hexdigest() == CONFFILE_MD5_OF_0_2_0


def test_the_package_has_the_units_from_the_repository(package, tmp_path):
    run("dpkg-deb", "--extract", package, tmp_path)
    for name in ("litefs-py.service", "litefs-py-stop.service", "litefs-py.target"):
        unit = tmp_path / "usr/lib/systemd/system" / name
        assert unit.read_bytes() == (ROOT / "images" / "packaging" / name).read_bytes()
    pages = [*(tmp_path / "usr/share/man/man1").iterdir()]
    subprocess.run(["gzip", "--test", *pages], check=True)
    shell = tmp_path / "usr/share/bash-completion/completions/litefs-py"
    subprocess.run(["bash", "-n", shell], check=True)


def test_the_same_source_makes_the_same_package(package):
    before = package.read_bytes()
    assert make().read_bytes() == before


def test_a_program_for_another_architecture_is_refused(packaged_program):
    import common

    (other,) = set(common.ARCHITECTURES) - {common.HOST}
    environment = {**os.environ, "LITEFS_PY_STATIC": str(packaged_program), "LITEFS_PY_ARCH": other}
    environment.pop("LITEFS_PY_DYNAMIC", None)
    done = run(*MAKE, check=False, env=environment)
    assert done.returncode == 1 and f"is no program for {other}" in done.stderr


def test_a_dynamically_linked_program_is_refused(tmp_path):
    need("readelf")
    done = run(
        *MAKE, check=False, env={"PATH": "/usr/bin:/bin", "LITEFS_PY_STATIC": sys.executable}
    )
    # The interpreter of a machine may itself be static; then there is nothing to refuse.
    needed = "NEEDED" in run("readelf", "--dynamic", sys.executable).stdout
    assert not needed or (done.returncode == 1 and "is not static" in done.stderr)
