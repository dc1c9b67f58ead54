"""authenticated-access: what one local user stores is kept from the others, with the default settings."""

import json
import os
import re
import stat
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness import PROGRAM, Machine, run, taken_down

SHOP, BLOG, STRANGER, GROUP = 61001, 61002, 61003, 61000


def setpriv(user, groups):
    groups = f"--groups={','.join(map(str, groups))}" if groups else "--clear-groups"
    return ["setpriv", f"--reuid={user}", f"--regid={user}", groups]


def as_user(user, *command):
    return run(*setpriv(user, [GROUP]), *command, check=False)


def create(path, user=0, umask="022"):
    script = f"umask {umask}; exec sqlite3 -cmd '.timeout 60000' \"$0\" 'CREATE TABLE t(x); INSERT INTO t VALUES (1)'"
    done = as_user(user, "sh", "-c", script, path)
    assert done.returncode == 0, done.stderr


def permissions(path):
    found = path.stat()
    return stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid


@pytest.fixture(scope="module")
def node():
    """A node whose mount is shared with a group, in a directory that other users can reach."""
    with tempfile.TemporaryDirectory(prefix="litefs-py-private-") as directory:
        os.chmod(directory, 0o755)
        with taken_down([Machine(directory, "n1", PROGRAM)]) as (machine,):
            yield machine.init(mount=["immutable: off", f'group: "{GROUP}"']).start()


@pytest.mark.parametrize(
    ("umask", "expected"),
    [("077", (0o600, SHOP, SHOP)), ("027", (0o640, SHOP, SHOP)), ("022", (0o660, 0, GROUP))],
)
def test_a_database_keeps_any_mode_that_its_creator_has_chosen(node, umask, expected):
    path = node.mount / f"umask-{umask}.db"
    create(path, SHOP, umask)
    assert permissions(path) == expected
    written = as_user(BLOG, "sqlite3", path, "INSERT INTO t VALUES (2)")
    assert (written.returncode == 0) == (umask == "022"), written.stderr


@pytest.mark.parametrize(
    ("mode", "expected"), [(0o600, (0o600, SHOP, SHOP)), (0o644, (0o660, 0, GROUP))]
)
def test_an_import_keeps_a_private_file_private(node, tmp_path, mode, expected):
    source, name = tmp_path / "source.db", f"imports/{mode:o}.db"
    create(source)
    os.chown(source, SHOP, SHOP)
    source.chmod(mode)
    for _ in range(2):
        node.ask_cli("import", source, name)
        assert permissions(node.mount / name) == expected
        assert node.sql(name, "SELECT x FROM t") == [[1]]
        (node.mount / name).unlink()


def test_a_refused_import_of_a_private_file_leaves_nothing(node, tmp_path):
    source = tmp_path / "source.db"
    create(source, umask="077")
    with source.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * 64)
    assert node.ask_cli("import", source, "damaged.db", check=False).returncode != 0
    assert "damaged.db" not in os.listdir(node.mount)


def test_a_user_cannot_take_away_what_another_has_in_the_top_directory(node):
    """In the top directory, only its owner or root removes or renames a directory, or a file that others may not
    write."""
    top = node.mount
    for user, name in ((SHOP, "shop"), (BLOG, "blog")):
        assert as_user(user, "mkdir", "-m", "770", top / name).returncode == 0
    create(top / "own.db", SHOP, "077")
    create(top / "shared.db", SHOP)
    for command in (
        ["mv", top / "shop", top / "taken"],
        ["mv", "-T", top / "blog", top / "shop"],
        ["rmdir", top / "shop"],
        ["rm", "-f", top / "own.db"],
        ["mv", top / "own.db", top / "taken"],
    ):
        assert "Operation not permitted" in as_user(BLOG, *command).stderr, command
    for user, command in (
        (BLOG, ["rm", top / "shared.db"]),
        (SHOP, ["mv", top / "shop", top / "store"]),
        (SHOP, ["rm", top / "own.db"]),
        (0, ["rmdir", top / "store"]),
    ):
        assert as_user(user, *command).returncode == 0, command


def test_backups_and_exports_are_readable_only_by_their_owner(node, tmp_path):
    (node.mount / "vault").mkdir()
    create(node.mount / "vault/keys.db")
    (node.mount / "vault/large").write_bytes(os.urandom(2 << 20))
    target = node.directory / "target"
    target.mkdir()
    node.ask_cli("config", "set", "backup.targets", f"file://{target}")
    node.ask_cli("backup", "now")
    node.ask_cli("export", "vault/keys.db", tmp_path / "export.db")
    stored = [tmp_path / "export.db", *target.rglob("*")]
    assert len(stored) > 10
    assert [path for path in stored if path.exists() and permissions(path)[0] & 0o077] == []


def ask(node, user, path, *options):
    return as_user(user, "curl", "--silent", *options, node.api + path).stdout


def read_as(user, groups, url):
    """Returns an answer. A stream of events is read up to its first keep-alive."""
    command = [*setpriv(user, groups), "curl", "--silent", "--no-buffer", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as curl:
        answer = ""
        for line in curl.stdout:
            answer += line
            if re.search(r"\n\n(id: \d+|:.*)\n\n$", answer[-80:]):
                break
        curl.kill()
    return answer


def test_without_a_token_a_user_learns_only_the_names_that_it_could_list(node):
    """The owner of a directory needs no rights to the top one, as an added application has none."""
    for directory, mode, user in (("patients", 0o700, SHOP), ("public", 0o755, 0)):
        (node.mount / directory).mkdir(mode)
        os.chown(node.mount / directory, user, user)
    names = {"patients/ann.db", "public/news.db"}
    start = node.answer("status")["applied_index"]
    for name in sorted(names):
        create(node.mount / name)
    node.barrier()
    for user, groups, expected in (
        (0, (), names),
        (SHOP, (GROUP,), names),
        (SHOP, (), {"patients/ann.db"}),
        (BLOG, (GROUP,), {"public/news.db"}),
        (STRANGER, (), set()),
    ):
        paths = ["/databases", "/metrics", "/events", f"/events?after={start}"]
        with ThreadPoolExecutor(len(paths)) as threads:
            urls = [node.api + path for path in paths]
            answers = list(threads.map(partial(read_as, user, groups), urls))
        for path, answer in zip(paths, answers, strict=True):
            assert answer, (user, path)
            assert {name for name in names if name in answer} == expected, (user, groups, path)


def test_reports_that_may_name_any_file_are_for_root(node):
    """Another user than root is refused the reports that may name files, and sees problems without their texts."""
    code = ["--output", "/dev/null", "--write-out", "%{http_code}"]
    for path in ("/nodes", "/doctor", "/restore", "/diverged", "/members/n1/can-stop"):
        assert [ask(node, user, path, *code) for user in (0, BLOG)] == ["200", "403"], path
    own, other = (json.loads(ask(node, user, "/cluster"))["safety"] for user in (0, BLOG))
    assert own["level"] == other["level"] == "at_risk"
    assert [one["kind"] for one in own["problems"]] == [one["kind"] for one in other["problems"]]
    assert all("only root" in one["text"] for one in other["problems"])
