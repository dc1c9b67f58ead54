"""Types docs/start/tutorial.md into one shell, as an ordinary user, and compares the output with the page's.

The shell has its own network, mounts and processes, so the page's ports and paths are used as they are written.
"""

import os
import re
import shutil

from harness import PROGRAM, ROOT, run
from harness.manual import blocks

NOBODY = 65534
END = "--- the end of a block ---\n"
# udev gives all users /dev/fuse, but a container may not.
SET_UP = f"""
set -e
ip link set lo up
mount -t tmpfs none "$1/devices"
mknod -m 666 "$1/devices/fuse" c 10 229
mount --bind "$1/devices/fuse" /dev/fuse
mount --bind "$2" "$1/you/repository/target/demo/litefs-py"
mount --rbind "$1" /home
cd /home/you/repository
setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups \\
    env -i HOME=/home/you PATH=/usr/local/bin:/usr/bin:/bin bash -e /home/you/typed 2>&1
grep -s -e litefs-py -e python /proc/[0-9]*/comm || true
grep /home/you/tutorial /proc/mounts || true
"""
# A reader waits for the last line. curl shows a progress meter unless it writes to a terminal.
WAIT = "until grep -qs . demo/ready.json; do kill -0 %1; sleep 0.1; done; sleep 0.1\n"
CURLRC = "no-progress-meter\n"


def pattern(shown):
    """Numbers, such as those of ports and nodes, differ between runs. An ellipsis stands for any text."""
    parts = re.split(r"(\s*…\s*|\s+|\d+)", shown.strip())

    def convert(part):
        if "…" in part:
            return ".*?"
        return r"\s+" if part.isspace() else r"\d+" if part.isdigit() else re.escape(part)

    return re.compile("".join(map(convert, parts)), re.S)


def test_the_tutorial_works_as_it_is_written(tmp_path):
    steps = blocks("docs/start/tutorial.md")
    assert {step.language for step in steps} == {"console"}
    home = tmp_path / "home"
    repository = home / "you/repository"
    for directory in (home / "devices", repository / "docs/start", repository / "target/demo"):
        directory.mkdir(parents=True)
    shutil.copy(ROOT / "docs/start/notes.py", repository / "docs/start")
    (repository / "target/demo/litefs-py").touch()
    (home / "you/.curlrc").write_text(CURLRC)
    typed = [
        step.text + WAIT * step.text.endswith("&\n") + f"printf -- '{END}'\n" for step in steps
    ]
    (home / "you/typed").write_text("".join(typed))
    for path in [home, *home.rglob("*")]:
        os.chown(path, NOBODY, NOBODY)

    alone = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    done = run(*alone, "sh", "-c", SET_UP, "sh", home, PROGRAM.resolve(), deadline=150, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    *outputs, left = done.stdout.split(END)
    for step, output in zip(steps, outputs, strict=True):
        assert pattern(step.output).fullmatch(output.strip()), f"{step} printed:\n{output}"
    first, second, *_ = re.findall(r"served by (n\d)", done.stdout)
    assert first == "n1" != second
    assert not left, "these processes or mounts are left"
