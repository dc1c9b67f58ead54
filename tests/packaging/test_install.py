"""Tests images/install, which puts the appliance on a disk. It uses a disk on this machine, a store of its own, and
a fake `nixos-install` that records its arguments. test_nixos_install.py has the real one."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from conftest import ROOT, need

from harness.processes import TIMEOUT_FACTOR

# As `writeShellApplication` runs it.
INSTALL = ["bash", "-o", "pipefail", ROOT / "images" / "install"]
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExample operator\n"
SEED = (ROOT / "tests/fixtures/seed-v1/litefs-py.seed").read_text()
JOINING = "TOKEN=secret\nSERVERS=n1:4321\n"
SECURE_BOOT = "firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
# Like pkgs/by-name/ni/nixos-install/nixos-install.sh, it refuses a root that others cannot reach.
INSTALLED = """#!/bin/sh
setpriv --reuid=65534 --regid=65534 --clear-groups ls "$2" >/dev/null || exit 1
echo "$@" > "$TOLD"
findmnt -rno TARGET,LABEL --target "$2" >> "$TOLD"
findmnt -rno TARGET,LABEL --target "$2/boot" >> "$TOLD"
"""
# If the kernel cannot read vfat, an ext4 with the same label replaces it.
NO_VFAT = {
    "mkfs.vfat": """#!/bin/sh
exec mkfs.ext4 -q -L ESP "$5"
""",
    "mount": """#!/bin/sh
[ "$1" != -o ] || shift 2
exec /usr/bin/mount "$@"
""",
}


def reads_vfat():
    """Whether the kernel supports vfat, or can load it."""
    known = "PATH=$PATH:/usr/sbin:/sbin; modprobe vfat; grep -qw vfat /proc/filesystems"
    return subprocess.run(["sh", "-c", known], stderr=subprocess.DEVNULL).returncode == 0


def partitions(disk):
    """Finds the partitions by label and file system, without udev."""
    listed = ["lsblk", "-nro", "PATH,TYPE", disk]
    shown = subprocess.run(listed, capture_output=True, text=True, check=True).stdout
    paths = [line.split()[0] for line in shown.splitlines() if line.endswith(" part")]
    probe = "blkid -p -o value -s LABEL -s TYPE".split()
    found = [subprocess.run([*probe, path], capture_output=True, text=True) for path in paths]
    return {" ".join(one.stdout.split()): path for one, path in zip(found, paths, strict=True)}


@contextmanager
def loop_device(file, size):
    need("losetup", "sfdisk", "mkfs.vfat", "mkfs.ext4", "wipefs", root=True)
    file.touch()
    os.truncate(file, size)
    made = subprocess.run(
        ["losetup", "--find", "--show", "--partscan", file], capture_output=True, text=True
    )
    if made.returncode:
        pytest.skip(f"no loop device: {made.stderr.strip()}")
    name = made.stdout.strip()
    try:
        yield name
    finally:
        subprocess.run(["partx", "--delete", name], stderr=subprocess.DEVNULL)
        subprocess.run(["losetup", "--detach", name], check=True)
        file.unlink()


@contextmanager
def installed(disk, tmp_path):
    """The root file system that the installer has made."""
    at = tmp_path / "mounted"
    at.mkdir()
    subprocess.run(["mount", partitions(disk)["nixos ext4"], at], check=True)
    try:
        yield at
    finally:
        subprocess.run(["umount", at], check=True)


def is_blank(disk):
    return subprocess.run(["blkid", "-p", disk], capture_output=True).returncode == 2


@pytest.fixture
def disk(tmp_path):
    """The smallest disk that the installer accepts. It is sparse."""
    with loop_device(tmp_path / "disk", 6 << 30) as name:
        yield name


@pytest.fixture
def medium(tmp_path):
    """A medium with a seed, where the installer looks for one."""
    files = tmp_path / "files"
    files.mkdir()
    (files / "litefs-py.seed").write_text(SEED)
    with loop_device(tmp_path / "stick", 8 << 20) as name:
        subprocess.run(["mkfs.ext4", "-q", "-L", "CIDATA", "-d", files, name], check=True)
        (tmp_path / "labels").mkdir(exist_ok=True)
        (tmp_path / "labels/CIDATA").symlink_to(name)
        yield name


def write_programs(directory, programs):
    directory.mkdir(exist_ok=True)
    for name, text in programs.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)


@pytest.fixture
def environment(tmp_path):
    """A machine with UEFI. Its TMPDIR is not below `tmp_path`, which others cannot reach."""
    write_programs(tmp_path / "bin", {} if reads_vfat() else NO_VFAT)
    (tmp_path / "key").write_text(KEY)
    (tmp_path / SECURE_BOOT).parent.mkdir(parents=True)
    (tmp_path / SECURE_BOOT).write_bytes(b"\6\0\0\0\0")
    (tmp_path / "firmware/efi/fw_platform_size").write_text("64\n")
    (tmp_path / "labels").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir="/tmp") as scratch:
        os.chmod(scratch, 0o755)
        yield {
            **os.environ,
            "PATH": f"{tmp_path}/bin:{os.environ['PATH']}:/usr/sbin:/sbin",
            "LITEFS_PY_INSTALL_FIRMWARE": str(tmp_path / "firmware"),
            "LITEFS_PY_INSTALL_LABELS": str(tmp_path / "labels"),
            "NIX_REMOTE": "local",
            "TMPDIR": scratch,
        }
        assert os.listdir(scratch) == [], "a mount or a secret is left"


@pytest.fixture
def system(environment, tmp_path):
    """A file in a store of its own."""
    need("nix-store", "lsblk")
    (tmp_path / "appliance").write_text("a system\n")
    for name in ("STORE", "STATE", "LOG"):
        environment[f"NIX_{name}_DIR"] = str(tmp_path / "nix" / name.lower())
    environment["NIX_CONFIG"] = "build-users-group =\nfsync-metadata = false"
    command = ["nix-store", "--add", tmp_path / "appliance"]
    return Path(subprocess.check_output(command, env=environment, text=True).strip())


@pytest.fixture
def install(environment, system, tmp_path):
    write_programs(tmp_path / "bin", {"nixos-install": INSTALLED})
    environment |= {"SYSTEM": str(system), "TOLD": str(tmp_path / "told")}

    def run(*arguments, typed=""):
        return subprocess.run(
            [*INSTALL, *map(str, arguments)],
            input=typed,
            capture_output=True,
            text=True,
            timeout=60 * TIMEOUT_FACTOR,
            env=environment,
            cwd=tmp_path,
        )

    return run


def test_a_disk_becomes_a_node(install, disk, system, tmp_path):
    first_boot = tmp_path / "first-boot"
    first_boot.write_bytes(text := "CLUSTER=app  # a new one\r\n".encode("utf-16"))
    done = install(disk, "--key", "key", "--first-boot", first_boot, "--yes")
    assert done.returncode == 0, done.stderr
    told, root, boot = (tmp_path / "told").read_text().splitlines()
    assert "--no-root-passwd" in told and told.endswith(f"--system {system}")
    assert root.endswith(" nixos") and boot.endswith("/boot ESP")
    made = partitions(disk)
    assert list(made) == ["ESP vfat" if reads_vfat() else "ESP ext4", "nixos ext4"]
    with installed(disk, tmp_path) as at:
        keys, first = at / "root/.ssh/authorized_keys", at / "etc/litefs-py/first-boot"
        assert (keys.read_text(), first.read_bytes()) == (KEY, text)
        assert [path.stat().st_mode & 0o777 for path in (keys, first)] == [0o600, 0o600]
        assert not (at / "etc/litefs-py/seed").exists()


@pytest.mark.parametrize(
    ("arguments", "files"),
    [
        ([], {"seed": SEED}),
        (["--seed", "other"], {"seed": SEED + "\n"}),
        (["--first-boot", "joining", "--key", "key"], {"first-boot": JOINING}),
    ],
)
def test_the_medium_gives_the_seed_unless_an_argument_names_a_file(
    install, disk, medium, tmp_path, arguments, files
):
    (tmp_path / "other").write_text(SEED + "\n")
    (tmp_path / "joining").write_text(JOINING)
    done = install(disk, *arguments, "--yes")
    assert done.returncode == 0, done.stderr
    with installed(disk, tmp_path) as at:
        found = list((at / "etc/litefs-py").iterdir())
        assert {path.name: path.read_text() for path in found} == files
        assert found[0].stat().st_mode & 0o777 == 0o600


def test_a_medium_without_a_seed_does_not_replace_the_key(install, disk, medium):
    subprocess.run(["mkfs.ext4", "-qF", "-L", "CIDATA", medium], check=True)
    done = install(disk, "--yes")
    assert done.returncode == 1 and "nobody could log in" in done.stderr
    assert is_blank(disk)


@pytest.mark.parametrize("is_partition", [False, True])
def test_a_seed_is_never_erased(install, disk, is_partition):
    holder = disk
    if is_partition:
        subprocess.run(["sfdisk", "-q", disk], input=b"size=8MiB\n", check=True)
        subprocess.run(["partx", "--update", disk], check=True)
        holder = f"{disk}p1"
    subprocess.run(["mkfs.vfat", "-I", "-n", "CIDATA", holder], check=True, capture_output=True)
    done = install(disk, "--key", "key", "--yes")
    assert done.returncode == 1 and f"{holder} has the label CIDATA" in done.stderr
    assert b"CIDATA" in subprocess.run(["blkid", "-p", holder], capture_output=True).stdout


@pytest.mark.parametrize(
    ("path", "content", "said"),
    [
        ("firmware/efi", None, "has booted by BIOS"),
        ("firmware/efi/fw_platform_size", b"32\n", "32-bit UEFI"),
        (SECURE_BOOT, b"\6\0\0\0\1", "Secure Boot is on"),
    ],
)
def test_the_firmware_is_checked_before_the_disk_is_erased(
    install, disk, tmp_path, path, content, said
):
    if content:
        (tmp_path / path).write_bytes(content)
    else:
        shutil.rmtree(tmp_path / path)
    done = install(disk, "--key", "key", "--yes")
    assert done.returncode == 1 and said in done.stderr
    assert is_blank(disk)
    assert "will be lost" in install(disk, "--key", "key", "--any-firmware").stdout


def test_another_file_is_not_taken_for_a_seed(install, disk, tmp_path):
    (tmp_path / "user-data").write_text("#cloud-config\n" + SEED.replace("\n", ""))
    done = install(disk, "--seed", "user-data", "--yes")
    assert done.returncode == 1 and "user-data is not a seed" in done.stderr
    assert is_blank(disk)


def test_a_small_disk_is_refused(install, tmp_path):
    with loop_device(tmp_path / "small", 1 << 30) as disk:
        done = install(disk, "--key", "key", "--yes")
        assert done.returncode == 1 and "has 1024 MiB" in done.stderr
        assert is_blank(disk)


def test_a_key_from_a_pipe_is_installed(install, disk, tmp_path):
    done = install(disk, "--key", "/dev/stdin", "--yes", typed=KEY)
    assert done.returncode == 0, done.stderr
    with installed(disk, tmp_path) as at:
        assert (at / "root/.ssh/authorized_keys").read_text() == KEY


@pytest.mark.parametrize(
    ("option", "text", "said"),
    [
        ("--seed", SEED[:-10], "is cut short"),
        ("--first-boot", "TOKEN=secret\nSERVERS=\n", "needs either CLUSTER"),
        ("--first-boot", "CLUSTER=app\nTOKEN=secret\n", "needs either CLUSTER"),
        ("--first-boot", "TOKEN=secret\r\nSERVERS=  # later\r\n", "needs either CLUSTER"),
    ],
    ids=["half a seed", "no servers", "both forms", "only a comment"],
)
def test_a_file_that_the_first_boot_would_refuse_is_refused(
    install, disk, tmp_path, option, text, said
):
    (tmp_path / "given").write_text(text)
    done = install(disk, option, "given", "--key", "key", "--yes")
    assert done.returncode == 1 and said in done.stderr
    assert is_blank(disk)


@pytest.mark.parametrize("program", ["mkfs.vfat", "mkfs.ext4", "mount", "nixos-install"])
def test_a_step_that_would_fail_is_found_before_the_disk_is_erased(
    install, disk, tmp_path, program
):
    write_programs(tmp_path / "bin", {program: "#!/bin/sh\necho its reason >&2; exit 1\n"})
    done = install(disk, "--key", "key", "--yes")
    assert done.returncode == 1 and "its reason" in done.stderr
    assert is_blank(disk)


def test_a_damaged_or_missing_system_is_found_before_the_disk_is_erased(
    install, disk, system, environment
):
    system.write_text("a sistem\n")
    done = install(disk, "--key", "key", "--yes")
    assert done.returncode == 1 and "this medium is damaged" in done.stderr
    environment["SYSTEM"] += "-other"
    done = install(disk, "--key", "key", "--yes")
    assert done.returncode == 1 and "lacks the system" in done.stderr
    assert is_blank(disk)


def test_a_partition_is_not_taken_for_a_disk(install, tmp_path):
    with loop_device(tmp_path / "large", 8 << 30) as disk:
        subprocess.run(["sfdisk", "-q", disk], input=b"size=7GiB\n", check=True)
        subprocess.run(["partx", "--update", disk], check=True)
        done = install(f"{disk}p1", "--key", "key", "--yes")
        assert done.returncode == 1 and "not a whole disk" in done.stderr
        assert "PTTYPE" not in subprocess.getoutput(f"blkid -p {disk}p1")


def test_a_disk_that_a_program_holds_is_refused_before_the_question(install, disk):
    """A RAID and LVM claim a disk in the same way."""
    held = os.open(disk, os.O_RDONLY | os.O_EXCL)
    try:
        done = install(disk, "--key", "key")
    finally:
        os.close(held)
    assert done.returncode == 1 and "is in use" in done.stderr


def test_only_the_disk_itself_may_have_the_label_of_the_system(install, disk, medium, tmp_path):
    label = tmp_path / "labels/nixos"
    label.symlink_to(medium)
    done = install(disk, "--yes")
    assert done.returncode == 1 and f"{medium} has the label nixos" in done.stderr
    assert is_blank(disk)
    label.unlink()
    label.symlink_to(disk)
    assert "will be lost" in install(disk).stdout


def test_the_installer_asks_before_it_erases_a_disk(install, disk):
    subprocess.run(["mkfs.ext4", "-q", "-L", "precious", disk], check=True)
    for typed in ("", "/dev/other\n"):
        done = install(disk, "--key", "key", typed=typed)
        assert done.returncode != 0
    label = ["blkid", "-p", "-o", "value", "-s", "LABEL", disk]
    assert subprocess.run(label, capture_output=True, text=True).stdout == "precious\n"
    assert install(disk, "--key", "key", typed=f"{disk}\n").returncode == 0


def test_a_disk_in_use_is_left_alone(install, disk, tmp_path):
    at = tmp_path / "used"
    at.mkdir()
    subprocess.run(["mkfs.ext4", "-q", disk], check=True)
    subprocess.run(["mount", disk, at], check=True)
    try:
        done = install(disk, "--key", "key", "--yes")
        assert done.returncode == 1 and "is in use" in done.stderr
    finally:
        subprocess.run(["umount", at], check=True)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "which disk?"),
        (["/dev/none"], "is no block device"),
        (["--key"], "wants a file"),
        (["--key", "none"], "cannot be read"),
        (["--seed", "."], "cannot be read as a file"),
        (["--force"], "there is no --force"),
    ],
)
def test_invalid_arguments_are_reported(install, arguments, said):
    done = install(*arguments)
    assert done.returncode == 1 and said in done.stderr


def test_the_installer_requires_a_public_key(install, disk, tmp_path):
    done = install(disk, "--yes")
    assert done.returncode == 1 and "--key" in done.stderr
    (tmp_path / "empty").write_text("# none\n")
    done = install(disk, "--key", "empty", "--yes")
    assert done.returncode == 1 and "no public key" in done.stderr
