"""Files while daemons restart, nodes are lost, and disks fail."""

import os
import random
import re
import shutil
import signal

import pytest

from harness import PROGRAM, ROOT, Machine, run, shell, taken_down, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, moment, refusal
from harness.tiers import slow

TREE = ".litefs-files"


def unpublished(node):
    return node.by_socket("/cluster")[1]["unpublished_files"]


@pytest.mark.parametrize("is_killed", [False, True])
def test_open_files_survive_a_daemon_restart(cluster, goes_on, programs, settle, is_killed):
    a, b, _ = programs
    a(f"""
        write('old', 'a' * 300_000); old = open('old')
        new = open('new', 'w'); new.write('first'); new.flush()
        db = sqlite3.connect('app.db'); _ = db.executescript('{TABLE}; {ROWS}')""")
    b("write('old', 'b')")
    if is_killed:
        cluster.kill(a.node)
    cluster.restart(a.node)
    a(f"new.write(' second'); new.close(); _ = db.executescript('{ROWS}')")
    settle()
    assert a("old.read() == 'a' * 300_000") and b("read('new')") == "first second"
    shell(b.directory / "app.db", ROWS)
    settle()
    assert a("db.execute('SELECT count(*) FROM t').fetchone()") == [120]


@pytest.mark.parametrize("rounds", [3, slow(9)])
def test_no_write_is_lost_while_daemons_are_killed(
    cluster, goes_on, programs, settle, tmp_path, rounds
):
    """no-lost-ack: no call fails, and each is done once."""
    for who, program in enumerate(programs):
        program.begin(f"""
            n = 0
            while not os.path.exists('{tmp_path}/stop'):
                os.mkdir('{who}'); write('{who}/new', str(n) * 999, 'x'); os.rename('{who}/new', f'{who}-{{n}}')
                os.rmdir('{who}'); write('log', f'{who}-{{n}}\\n'.rjust(16), 'a'); n += 1
            n""")
    chance = random.Random(1)
    for round in range(rounds):
        node = chance.choice([cluster.leader(), *cluster.nodes])
        goal = int(node.position(TREE)[:16], 16) + 20
        wait_for(lambda one=node, goal=goal: int(one.position(TREE)[:16], 16) > goal, 30, "work")
        if round % 3:
            cluster.kill(node)
        cluster.restart(node)
    (tmp_path / "stop").touch()
    counts = [program.finish() for program in programs]
    assert all("value" in count for count in counts), counts
    names = sorted(f"{who}-{n}" for who, count in enumerate(counts) for n in range(count["value"]))
    settle()
    for program in programs:
        assert sorted(program("read('log')").split()) == names
        assert sorted(program("os.listdir()")) == [*names, "log"]
        assert program(f"all(read(name) == name[2:] * 999 for name in {names})")


def test_the_draft_of_a_failed_close_is_published_later(cluster, programs, directory, set_aside):
    """Nobody has changed these files meanwhile, so their late drafts are published."""
    a, b, c = programs
    a("write('old', 'old'); write('log', 'one '); write('report', ''); write('open', 'whole')")
    for other in (b, c):
        cluster.pause(other.node)
    with a.node.impatient():
        assert a.errno("write('log', 'two', 'a')") == a.errno("write('report', 'kept')") == "EIO"
        assert a.errno("os.mkdir('new')") == "EIO"
        assert a.errno("flock(open('old'), LOCK_EX)") == "ENOLCK"
    assert a("read('old'), read('report')") == ["old", "kept"]
    assert unpublished(a.node) == [f"{directory}/log", f"{directory}/report"]
    a("f = open('open', 'wb', 0); f.write(b'half')")
    cluster.kill(a.node, signal.SIGTERM)
    run(PROGRAM, "unmount", a.node.mount, check=False)
    cluster.heal()
    texts = "read('log'), read('report'), read('open')"
    wait_for(lambda: b(texts) == ["one two", "kept", "half"], 30, "the files")
    wait_for(lambda: unpublished(a.node) == [], 30, "the end of the drafts")
    assert [set_aside(b, name) for name in ("log", "report", "open")] == [[], [], []]


def test_a_corrupt_page_of_the_tree_is_repaired(programs, settle):
    a, b, _ = programs
    records = (b.node.data / "dbs").glob("*/record")
    (file,) = [one.with_name("database") for one in records if TREE.encode() in one.read_bytes()]

    def checkpoints():
        return re.search(r"litefs_py_checkpoints_total (\d+)", b.node.ask("/metrics")[1])[1]

    before = checkpoints()
    a("write('f', 'a rare text ' * 5000)")
    settle()
    # Some of the 5,000 lie across two pages.
    wait_for(lambda: file.read_bytes().count(b"a rare text") > 4980, 30, "the file's pages")
    wait_for(lambda: checkpoints() != before, 30, "the end of the checkpoint")
    with open(file, "r+b", 0) as rotten:
        rotten.seek(rotten.read().rindex(b"a rare text"))
        rotten.write(b"A")
    assert b("read('f') == 'a rare text ' * 5000")
    b.node.wait_for_log("the disk changed it")


def test_the_backup_has_the_files(cluster, programs, program_in, directory, tmp_path):
    a, target = programs[0], Target.in_directory(tmp_path / "backup")
    a(
        "os.makedirs('media/a'); write('media/a/photo', os.urandom(200_000)); os.symlink('a', 'media/b')"
    )
    shell(a.directory / "app.db", TABLE, ROWS)
    media = a("os.chown('media/a', 5, 6); listing('media', True)")
    with backing_up(cluster.nodes, target):
        back_up(a.node)
        before = moment()
        a.sh("rm -r *")
        back_up(a.node)
        cluster.command(
            "restore",
            f"{directory}/app.db",
            "--in-place",
            "--at",
            before,
            "--config",
            a.node.config,
        )
    assert shell(a.directory / "app.db", "SELECT count(*) FROM t").stdout == "40\n"
    target.restore(TREE, tmp_path / "tree", "--at", before)
    unpack = ["unpack", tmp_path / "tree", tmp_path / "out", "--from", target.url]
    cluster.command(*unpack)
    assert program_in(tmp_path / "out" / directory)("listing('media', True)") == media
    assert "exists" in refusal(cluster.command(*unpack, check=False))
    with taken_down([Machine(tmp_path, "new", PROGRAM)]) as (new,):
        new.cli(
            "init",
            "--cluster",
            "new",
            *new.place(),
            "--restore",
            target.url,
            "--at",
            before,
            check=True,
        )
        new.configure(mount=["immutable: off"]).start()
        with program_in(new.mount / directory) as program:
            assert program("write('more', 'x'); listing('media', True)") == media
        assert new.sql(f"{directory}/app.db", "SELECT count(*) FROM t") == [[40]]


def test_a_tree_in_format_1_is_unpacked(tmp_path):
    run(PROGRAM, "unpack", ROOT / "tests/fixtures/files-v1/tree", tmp_path / "out")
    link = tmp_path / "out/link"
    assert str(link.readlink()) == "folder/file" and link.stat().st_mode == 0o100640
    assert link.read_bytes() == bytes(65536) + b"after a hole"


def test_a_node_that_lost_its_disk_gets_the_files(cluster, programs, program_on):
    a, b, _ = programs
    expected = b("write('f', os.urandom(2_000_000)); listing('.', True)")
    a.kill()
    cluster.kill(a.node, signal.SIGTERM)
    shutil.rmtree(a.node.data)
    cluster.heal()
    a.node.barrier()
    assert program_on(a.node)("listing('.', True)") == expected


def test_files_leave_room_for_the_databases(make_cluster, program_in):
    cluster = make_cluster(nodes=1)
    data = cluster.nodes[0].data
    cluster.stop()
    before = data.rename(data.with_name("before"))
    data.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", data)
    try:
        run("cp", "-a", f"{before}/.", data)
        (node,) = cluster.start().nodes
        program = program_in(node.mount)
        node.sql("app.db", TABLE)

        def leave_free(mib):
            """There is never more room meanwhile: the node would use it."""
            with open(data / "ballast", "ab") as ballast:
                size = ballast.tell() + shutil.disk_usage(data).free - (mib << 20)
                ballast.truncate(size)
                os.posix_fallocate(ballast.fileno(), 0, size)

        # A disk of this size keeps 256 MiB from the tree, and 128 MiB from drafts.
        leave_free(200)
        assert program.errno("write('f', content := os.urandom(200_000))") == "ENOSPC"
        leave_free(100)
        assert program.errno("open('g', 'wb', 0).write(b'x')") == "ENOSPC"
        node.sql("app.db", ROWS)
        node.sql("new.db", TABLE)
        assert unpublished(node) == ["f"]
        leave_free(500)
        wait_for(lambda: not unpublished(node), 30, "the file")
        assert program("open('f', 'rb').read() == content")
        program.kill()
    finally:
        cluster.stop()
        run("umount", "-l", data)
