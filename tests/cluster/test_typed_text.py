"""The small files that users write are read however they were saved, and commands print neither secrets nor control characters."""

import json
import os
import unicodedata

import pytest

from harness import PROGRAM, ROOT, Machine, run, taken_down
from harness.backups import Target, back_up, backing_up
from harness.machine import token
from harness.notifications import Inbox

# Each is an encoding, a line end, and a line for a value.
SPELLINGS = {
    "Windows": ("utf-8-sig", "\r\n", "{}  "),
    "UTF-16": ("utf-16", "\r\n", '"{}"'),
    "comments": ("utf-8", "\n", "{}      # from `litefs-py token create`"),
}


def save(path, spelling, *lines):
    """Each line is a value, or a name and a value."""
    encoding, end, form = SPELLINGS[spelling]
    lines = [
        form.format(one) if isinstance(one, str) else f"{one[0]}={form.format(one[1])}"
        for one in lines
    ]
    path.write_bytes(end.join(["# By Jörg", "", *lines, ""]).encode(encoding))
    path.chmod(0o600)
    return path


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with taken_down([Machine(tmp_path_factory.mktemp("text"), "n1")]) as (machine,):
        yield machine.init().start()


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_url_and_a_key_are_read_however_they_were_saved(node, tmp_path, spelling):
    key = "0123456789abcdef#" * 2
    # All of a key's line counts, because a backup opens only with what it was made with.
    (tmp_path / "plain").write_text(
        SPELLINGS[spelling][2].format(key) if spelling == "comments" else key
    )
    saved = save(tmp_path / "key", spelling, key)
    with backing_up([node], Target.in_directory(tmp_path / "backup", key_file=saved)):
        back_up(node)
    Target.in_directory(tmp_path / "backup", key_file=tmp_path / "plain").command("backup", "drill")
    with Inbox() as inbox:
        url = save(tmp_path / "url", spelling, f"{inbox.url}/topic")
        node.ask_cli("config", "set", "notify", json.dumps([{"json": str(url)}]))
        try:
            node.ask_cli("notify", "test")
        finally:
            node.ask_cli("config", "set", "notify", "null")
        assert inbox.bodies("/topic")


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_the_first_boot_joins_however_its_file_was_saved(node, tmp_path, spelling):
    new = Machine(tmp_path, f"new{list(SPELLINGS).index(spelling)}")
    values = {"TOKEN": token(node, "--learner"), "SERVERS": node.mesh}
    values |= {"NAME": new.name, "ADDRESS": new.mesh}
    file = save(tmp_path / "first-boot", spelling, *values.items())
    (tmp_path / "litefs-py").symlink_to(PROGRAM.resolve())
    script = (ROOT / "images/machine/first-boot").read_text()
    for real, own in {
        "file=/etc/litefs-py/first-boot": f"file={file}",
        "problem=/run/": f"problem={tmp_path}/",
        "systemctl start": "true",
        '--name "$name"': f'--config {new.config} --data-dir {new.data} --mount {new.mount} --name "$name"',
    }.items():
        assert real in script
        script = script.replace(real, own)
    run("env", f"PATH={tmp_path}:{os.environ['PATH']}", "sh", "-c", script)
    assert new.name in node.members() and not file.exists()
    node.ask_cli("member", "remove", new.name)


def test_config_set_and_diff_show_only_the_host_of_a_secret_url(node):
    url = "http://127.0.0.1:9/SECRET-0123456789-0123456789?token=SECRET"
    settings = {"heartbeat": url, "notify": json.dumps([{"slack": url}]), "webhooks": url}
    try:
        shown = [node.ask_cli("config", "set", *setting) for setting in settings.items()]
        shown += [node.ask_cli("config", "diff", *options) for options in ([], ["--json"])]
        assert all("127.0.0.1" in one.stdout for one in shown)
        shown += [node.ask_cli(*words.split(), check=False) for words in ("status", "doctor")]
        for key in settings:
            wrong = settings[key].replace("http:", "ftp:")
            shown.append(node.ask_cli("config", "set", key, wrong, check=False))
            assert shown[-1].returncode != 0
        assert [one for one in shown if "SECRET" in one.stdout + one.stderr] == []
    finally:
        for key in settings:
            node.ask_cli("config", "set", key, "null")


def test_no_control_character_of_a_name_is_printed(node, tmp_path):
    name = "a\x1b[2J\x9b\nforged"
    (node.mount / name).write_text("x")
    with backing_up([node], Target.in_directory(tmp_path / "backup")):
        back_up(node)
        commands = [
            ["restore", name, tmp_path / "copy"],
            ["restore", f"{name}-missing", tmp_path / "missing"],
            ["restore", name, "--in-place"],
            ["backup", "list", "."],
            ["history"],
        ]
        for words in commands:
            done = node.ask_cli(*words, check=False)
            text = done.stdout + done.stderr
            assert "forged" in text and "\nforged" not in text.replace("litefs-py: ", ""), words
            assert {one for one in text if unicodedata.category(one) == "Cc"} == {"\n"}, words
        done = node.ask_cli("restore", name, tmp_path / "other", "--json")
    assert done.stdout.isascii() and json.loads(done.stdout)["database"] == name
