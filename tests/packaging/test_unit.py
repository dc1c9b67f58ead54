"""The systemd unit: that systemd understands it, how exposed it is, and that the mount stays visible."""

import os
import re
import shutil
import subprocess

import pytest
from conftest import ROOT, need

UNIT = ROOT / "packaging" / "litefs-py.service"

# systemd.exec(5): each of these gives the unit a mount namespace of its own, and hides the databases from
# everyone else (measured with systemd 252).
HIDES_THE_MOUNT = {
    "PrivateTmp", "PrivateDevices", "PrivateMounts", "ProtectSystem", "ProtectHome", "ProtectKernelModules",
    "ProtectKernelTunables", "ProtectKernelLogs", "ProtectControlGroups", "ProtectProc", "ProcSubset",
    "ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths", "ExecPaths", "NoExecPaths", "BindPaths",
    "BindReadOnlyPaths", "TemporaryFileSystem", "RootDirectory", "RootImage", "DynamicUser", "MountFlags",
    "PrivateUsers", "PrivateIPC", "LogNamespace", "ExtensionImages", "MountImages",
}  # fmt: skip


# systemd.exec(5): what a process passes on to those that it starts, and what keeps some programs from working.
INHERITED = {
    "NoNewPrivileges", "CapabilityBoundingSet", "DevicePolicy", "DeviceAllow", "SystemCallFilter",
    "SystemCallArchitectures", "RestrictAddressFamilies", "RestrictNamespaces", "RestrictRealtime", "RestrictSUIDSGID",
    "LockPersonality", "MemoryDenyWriteExecute", "ProtectClock", "ProtectHostname",
}  # fmt: skip


def settings(file=UNIT):
    return re.findall(r"^([A-Z][A-Za-z]+)=(.*)$", file.read_text(), re.MULTILINE)


def test_nothing_in_it_hides_the_mount():
    assert {name for name, _ in settings()} & HIDES_THE_MOUNT == set()


def test_the_drop_in_for_applications_takes_all_hardening_back():
    there = {name for name, _ in settings()}
    taken_back = dict(settings(UNIT.with_name("exec.conf")))
    assert set(taken_back) == there & INHERITED
    assert set(taken_back.values()) == {"", "no", "~", "auto"}


def test_20000_databases_have_their_files_open():
    """Some ten each, when all are in use."""
    assert int(dict(settings())["LimitNOFILE"]) >= 200_000


def test_a_backup_may_set_the_times_of_files_that_show_another_owner(tmp_path):
    """As on a share that is mounted with `uid=`. A backup to a folder sets the time of each file."""
    need("setpriv", root=True)
    file = tmp_path / "file"
    file.touch()
    os.chown(file, 65534, 65534)
    kept = dict(settings())["CapabilityBoundingSet"].lower().replace("cap_", "+").replace(" ", ",")
    command = ["setpriv", f"--bounding-set=-all,{kept}", "--inh-caps=-all"]
    subprocess.run([*command, "touch", "--date=@1", file], check=True, timeout=60)


def test_systemd_understands_it(tmp_path):
    need("systemd-analyze")
    program = tmp_path / "litefs-py"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/usr/bin/litefs-py", str(program)))
    target = tmp_path / "litefs-py.target"
    target.write_text((ROOT / "packaging" / target.name).read_text())
    command = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", copy, target]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_how_exposed_it_is(measured):
    need("systemd-analyze")
    command = ["systemd-analyze", "security", "--offline=true", "--no-pager", UNIT]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", done.stdout)
    assert found, done.stdout + done.stderr
    measured(f"systemd-analyze security: {found[1]} (0 is best, 10 worst)")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Type", "notify"),
        ("NoNewPrivileges", "yes"),
        (
            "CapabilityBoundingSet",
            "CAP_SYS_ADMIN CAP_LINUX_IMMUTABLE CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER",
        ),
        ("DevicePolicy", "closed"),
        ("KillMode", "mixed"),
        ("RestartPreventExitStatus", "78"),
        ("Environment", "LITEFS_PY_CONFIG=/etc/litefs-py/config.yml"),
        ("Wants", "litefs-py.target"),
    ],
)
def test_what_it_promises(name, value):
    assert (name, value) in settings()
