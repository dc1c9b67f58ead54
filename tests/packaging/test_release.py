"""The files of `make release` are complete, intact, and for the architectures that their names give.

pytest tests/packaging/test_release.py      after `make release`; `pytest tests/packaging` leaves this file out
"""

import gzip
import re
import sys
import tarfile
import zipfile

import common
import pytest
import release
from containers import Unpacked

from harness import run

DIRECTORY = release.DIRECTORY
# What readelf calls each architecture.
ELF_NAMES = {"x86_64": "Advanced Micro Devices X86-64", "aarch64": "AArch64"}
# The ELF files in each kind of download, by their names.
ELF_FILES = {
    "archive": {"litefs-py", "litefs"},
    "deb": {"litefs-py", "litefs", "native.so"},
    "oci": {"litefs-py", "litefs", "fusermount3"},
    "wheel": {"litefs-py", "litefs"},
}


@pytest.fixture(scope="module", params=ELF_NAMES)
def machine(request):
    return request.param


@pytest.fixture(scope="module")
def unpacked(machine, tmp_path_factory):
    """For each kind of download, the files in it by their names."""
    root = tmp_path_factory.mktemp(machine)
    files = {kind: DIRECTORY / name for kind, name in release.files_of(machine).items()}
    with tarfile.open(files["archive"]) as tar:
        tar.extractall(root / "archive", filter="tar")
    run("dpkg-deb", "--extract", files["deb"], root / "deb")
    Unpacked(files["oci"]).extract(root / "oci")
    with zipfile.ZipFile(files["wheel"]) as wheel:
        wheel.extractall(root / "wheel")
        for member in wheel.infolist():
            (root / "wheel" / member.filename).chmod(member.external_attr >> 16 & 0o777)
    found = {}
    for kind in files:
        # The completions for Bash have the program's name.
        paths = [path for path in (root / kind).rglob("*") if path.parent.name != "completions"]
        found[kind] = {path.name: path for path in paths if path.is_file()}
    return found


def test_the_checksums_cover_exactly_the_files():
    assert DIRECTORY.is_dir(), f"there is no {DIRECTORY}: make release"
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=DIRECTORY, deadline=300)
    listed = {line.removesuffix(": OK") for line in checked.stdout.splitlines()}
    assert listed == {path.name for path in DIRECTORY.iterdir()} - {"SHA256SUMS"}
    assert listed == release.expected()


def test_each_elf_file_is_static_and_for_its_architecture(machine, unpacked):
    for kind, files in unpacked.items():
        found = {name for name, path in files.items() if path.read_bytes()[:4] == b"\x7fELF"}
        assert found == ELF_FILES[kind], kind
        for name in found:
            told = run("readelf", "-hldW", files[name]).stdout
            assert re.search(r"Machine:\s+(.+)", told)[1] == ELF_NAMES[machine], (kind, name)
            assert "INTERP" not in told and "(NEEDED)" not in told, (kind, name)


def test_the_packages_declare_their_architecture(machine):
    files, architecture = release.files_of(machine), common.ARCHITECTURES[machine]
    told = run("dpkg-deb", "--field", DIRECTORY / files["deb"], "Architecture")
    assert told.stdout.strip() == architecture
    image = Unpacked(DIRECTORY / files["oci"])
    assert image.config["architecture"] == architecture
    assert image.index["manifests"][0]["platform"]["architecture"] == architecture


def test_all_downloads_have_the_same_programs_and_licences(unpacked):
    for name in ("litefs-py", "litefs", "LiteFS-licenses.txt", "litefs-py-licenses.txt"):
        assert len({files[name].read_bytes() for files in unpacked.values()}) == 1, name
    for kind, files in unpacked.items():
        assert all(files[name].stat().st_mode & 0o001 for name in ("litefs-py", "litefs")), kind


def test_the_programs_run(machine, unpacked):
    def says(program, *arguments):
        return run(*common.emulator(machine), program, *arguments, check=False)

    files = unpacked["archive"]
    assert says(files["litefs-py"], "--version").stdout.split()[:2] == [
        "litefs-py",
        common.version(),
    ]
    assert says(files["litefs"], "version").stdout.startswith(
        f"LiteFS {common.build_litefs.VERSION},"
    )
    assert "unmount lazily" in says(unpacked["oci"]["fusermount3"], "-h").stderr
    page = gzip.decompress(unpacked["deb"]["litefs-py-node.1.gz"].read_bytes())
    assert b".SH SYNOPSIS" in page


def test_the_licences_cover_each_module_in_litefs(unpacked):
    files = unpacked["archive"]
    told = run("go", "version", "-m", files["litefs"]).stdout
    modules = re.findall(r"^\tdep\t(\S+)\t(\S+)", told, re.MULTILINE)
    assert modules
    text = files["LiteFS-licenses.txt"].read_text()
    for path, version in [*modules, (common.build_litefs.MODULE, common.build_litefs.VERSION)]:
        assert f"\n{path}@{version}: LICENSE" in text


def test_the_sdist_can_build_litefs():
    with tarfile.open(DIRECTORY / f"litefs_py-{common.version()}.tar.gz") as tar:
        names = {name.partition("/")[2] for name in tar.getnames()}
    assert {"build_litefs.py", "crate_licenses.py", "rust/Cargo.lock"} <= names


def test_the_disk_image_is_sound():
    (image,) = DIRECTORY.glob("*.qcow2")
    run("qemu-img", "check", "-f", "qcow2", image, deadline=300)


def test_an_incomplete_set_gets_no_checksums(tmp_path):
    missing, *others = sorted(release.expected())
    for name in others:
        (tmp_path / name).touch()
    with pytest.raises(SystemExit, match=re.escape(missing)):
        release.write_sums(tmp_path)
    assert not (tmp_path / "SHA256SUMS").exists()


def test_all_missing_tools_are_named_before_anything_is_built(tmp_path):
    done = run(sys.executable, release.__file__, check=False, env={"PATH": str(tmp_path)})
    assert done.returncode == 1
    for tool in (
        "- cargo\n",
        "- go\n",
        "- dpkg-deb\n",
        "qemu-aarch64-static",
        "for the disk image",
    ):
        assert tool in done.stderr
