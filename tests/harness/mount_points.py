"""Checks of the directory beneath the mount, which are the same for both engines."""

import json
import signal

from harness.processes import mounts_below, run

# A container lacks this capability by default.
AS_IN_A_CONTAINER = ["setpriv", "--bounding-set", "-linux_immutable"]


def doctor(node):
    """Returns the checks by name."""
    checks = json.loads(node.ask_cli("doctor", "--json", check=False).stdout)
    return {check["name"]: check for check in checks}


def refusal(node):
    """Returns the error of a program that writes into the mount point."""
    return run("mkdir", node.mount / "uploads", check=False).stderr


def check_cover(node):
    """Without CAP_LINUX_IMMUTABLE, one read-only file system stays beneath the mount, however the node ends."""
    for how in (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM):
        node.start(inside=AS_IN_A_CONTAINER)
        found = doctor(node)["mount point"]
        node.stop(how)
        node.ask_cli("unmount")
        assert "Read-only file system" in refusal(node)
        assert mounts_below(node.directory) == [str(node.mount)]
        for check in (found, doctor(node)["mount point"]):
            assert check["state"] == "warning" and "LINUX_IMMUTABLE" in check["advice"], check


def check_stray_files(node):
    """The directory is immutable. What gets into it all the same is set aside."""
    try:
        node.start()
        assert node.stop() == 0
        assert "not permitted" in refusal(node)
        script = "chattr -i . && mkdir uploads && echo saved > uploads/a && chattr +i ."
        run("sh", "-c", script, cwd=node.mount)
        before = doctor(node)["mount point"]
        node.start()
        assert "sets it aside" in before["advice"]
        (kept,) = node.directory.glob("mount.aside/*")
        assert (kept / "uploads/a").read_text() == "saved\n"
        assert str(kept) in node.log()
        checks = doctor(node)
        assert str(kept.parent) in checks["stray files"]["found"]
        assert checks["mount point"]["found"].endswith("is immutable")
        assert node.stop() == 0
        assert "not permitted" in refusal(node)
    finally:
        node.clear()
        run("chattr", "-i", node.mount, check=False)
    # This is what a purge of the Debian package does.
    node.mount.rmdir()
