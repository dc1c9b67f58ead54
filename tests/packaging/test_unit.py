"""The systemd unit: that systemd understands it, and that the mount stays visible."""

import os
import re
import shutil
import subprocess

from conftest import ROOT, need

UNIT = ROOT / "images" / "packaging" / "litefs-py.service"
TARGET = UNIT.with_name("litefs-py.target")
STOPPER = UNIT.with_name("litefs-py-stop.service")

# systemd.exec(5): each of these gives the unit a mount namespace of its own, and hides the databases from
# everyone else (measured with systemd 252).
HIDES_THE_MOUNT = {
    "PrivateTmp", "PrivateDevices", "PrivateMounts", "ProtectSystem", "ProtectHome", "ProtectKernelModules",
    "ProtectKernelTunables", "ProtectKernelLogs", "ProtectControlGroups", "ProtectProc", "ProcSubset",
    "ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths", "ExecPaths", "NoExecPaths", "BindPaths",
    "BindReadOnlyPaths", "TemporaryFileSystem", "RootDirectory", "RootImage", "DynamicUser", "MountFlags",
    "PrivateUsers", "PrivateIPC", "LogNamespace", "ExtensionImages", "MountImages",
}  # fmt: skip


# systemd.exec(5): the settings that child processes inherit, and that keep some programs from working.
INHERITED = {
    "NoNewPrivileges", "CapabilityBoundingSet", "DevicePolicy", "DeviceAllow", "SystemCallFilter",
    "SystemCallArchitectures", "RestrictAddressFamilies", "RestrictNamespaces", "RestrictRealtime", "RestrictSUIDSGID",
    "LockPersonality", "MemoryDenyWriteExecute", "ProtectClock", "ProtectHostname",
}  # fmt: skip


def settings(file=UNIT):
    return re.findall(r"^([A-Z][A-Za-z]+)=(.*)$", file.read_text(), re.MULTILINE)


def test_no_setting_of_the_unit_hides_the_mount():
    assert {name for name, _ in settings()} & HIDES_THE_MOUNT == set()


def test_the_drop_in_for_applications_removes_all_hardening():
    there = {name for name, _ in settings()}
    taken_back = dict(settings(UNIT.with_name("exec.conf")))
    assert taken_back.pop("KillMode") == "mixed"
    assert set(taken_back) == there & INHERITED
    assert set(taken_back.values()) == {"", "no", "~", "auto"}


def test_no_dependency_passes_a_restart_on_to_the_applications():
    """Each of these dependencies does so from systemd 253 on. vm-tests/debian/package_life.py tests a real restart."""
    passing = {"Requires", "Requisite", "BindsTo", "PartOf", "StopPropagatedFrom"}
    assert passing.isdisjoint(dict(settings(TARGET)))
    for unit in (UNIT, STOPPER):
        assert "PropagatesStopTo" not in dict(settings(unit))


def test_the_unit_matches_the_message_that_the_mount_stays():
    words = re.search(r'case \$\$told in \*"(.+?)"', UNIT.read_text())[1]
    assert words in (ROOT / "src/cli/unmount.rs").read_text()


def test_the_file_limit_is_enough_for_20000_databases():
    """Each database in use has about ten open files."""
    assert int(dict(settings())["LimitNOFILE"]) >= 200_000


def test_the_rings_of_any_number_of_cores_may_be_locked():
    """Without CAP_IPC_LOCK they count against this limit, whose default is 128 pages where a page has 64 KiB."""
    assert dict(settings())["LimitMEMLOCK"] == "infinity"


def test_a_backup_may_set_the_times_of_files_that_show_another_owner(tmp_path):
    """As on a share that is mounted with `uid=`. A backup to a directory sets the time of each file."""
    need("setpriv", root=True)
    file = tmp_path / "file"
    file.touch()
    os.chown(file, 65534, 65534)
    kept = dict(settings())["CapabilityBoundingSet"].lower().replace("cap_", "+").replace(" ", ",")
    command = ["setpriv", f"--bounding-set=-all,{kept}", "--inh-caps=-all"]
    subprocess.run([*command, "touch", "--date=@1", file], check=True, timeout=60)


def test_systemd_accepts_the_unit(tmp_path):
    need("systemd-analyze")
    program = tmp_path / "litefs-py"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/usr/bin/litefs-py", str(program)))
    others = [shutil.copy(unit, tmp_path) for unit in (TARGET, STOPPER)]
    command = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", copy, *others]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
