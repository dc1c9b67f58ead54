"""pjdfstest tries the calls on names, rights and times, as root and as two other users."""

import grp
import json
import os
import pwd
import re
import tempfile
from contextlib import nullcontext
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import yaml

from harness import run
from harness.guards import running

EXCEPTIONS = yaml.safe_load(Path(__file__).with_name("pjdfstest_exceptions.yml").read_text())
# `naptime` is the pause between two changes whose times have to differ, seconds.
CONFIG = """
[features]
posix_fallocate = {{}}
rename_ctime = {{}}
utime_now = {{}}
utimensat = {{}}

[settings]
naptime = 0.02

[dummy_auth]
entries = {users}
"""
USERS = ("nobody", "daemon")


@pytest.fixture(params=["shared", "guarded"])
def public(cluster, request):
    """A directory that all users can reach. Its `mount` is a directory on a follower's mount, and its `other` is not."""
    node, name = cluster.followers()[0], f"pjdfstest-{request.param}"
    directory, inner = Path(tempfile.mkdtemp()), node.mount / name
    directory.chmod(0o755)
    run("mkdir", inner, directory / "mount", directory / "other")
    run("mount", "--bind", inner, directory / "mount")
    with running(node, name) if request.param == "guarded" else nullcontext():
        yield directory
    run("umount", "--lazy", directory / "mount")
    run("rm", "-r", directory)


def outcomes(output):
    """Maps the name of each test to its outcome, and to the lines that explain it."""
    found = re.findall(r"^(\S+::\S+) +(ok|FAILED|skipped)\n((?:[\t ].*\n)*)", output, re.M)
    return {name: (outcome, why.strip()) for name, outcome, why in found}


def surprises(found):
    """Lists what differs from the exceptions, in either direction."""
    expected, wrong = dict.fromkeys(found, "ok"), []
    for outcome, key in (("FAILED", "fail"), ("skipped", "not run")):
        for pattern in (pattern for entry in EXCEPTIONS[key] for pattern in entry["tests"]):
            names = [name for name in found if fnmatchcase(name, pattern)]
            expected |= dict.fromkeys(names, outcome)
            wrong += [] if names else [f"{pattern}: there is no such test"]
    return wrong + [
        f"{name}: {outcome}, expected {expected[name]}. {why}"
        for name, (outcome, why) in sorted(found.items())
        if outcome != expected[name]
    ]


def test_pjdfstest(cluster, tool, public, tmp_path, measured):
    """programs-run: exactly the tests in pjdfstest_exceptions.yml do not pass."""
    users = [[name, grp.getgrgid(pwd.getpwnam(name).pw_gid).gr_name] for name in USERS]
    config = tmp_path / "pjdfstest.toml"
    config.write_text(CONFIG.format(users=json.dumps(users)))
    options = ["-c", config, "--path", public / "mount", "--secondary-fs", public / "other"]
    environment = os.environ | {"NO_COLOR": "1", "RUST_BACKTRACE": "0"}
    done = run(tool("pjdfstest"), *options, check=False, deadline=900, env=environment)
    (tmp_path / "pjdfstest.log").write_text(done.stdout + done.stderr)

    found = outcomes(done.stdout)
    summary = re.search(r"^Summary: (.* (\d+) total)$", done.stdout, re.M)
    assert summary and int(summary[2]) == len(found), done.stdout[-2000:] + done.stderr
    measured(f"pjdfstest: {summary[1]}")
    wrong = surprises(found)
    assert not wrong, "\n".join(wrong)
    cluster.settle(".litefs-files")
