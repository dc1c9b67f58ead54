"""Large files, whose content is in blocks beside the tree: copies, repair, space, members and the backup."""

import re
import shutil
import signal
from contextlib import ExitStack

import pytest
from guarded import tree_bytes as tree_bytes_exported

from harness import PROGRAM, Machine, run, taken_down, token, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, configure, refusal, status
from harness.exit_codes import DATA
from harness.tiers import slow

TREE = ".litefs-files"
MIB = 1 << 20
# The first bytes of a block's file are its checksums.
HEADER_BYTES = 4096
EXPIRY_MS = 6000


@pytest.fixture(scope="module", autouse=True)
def short_expiry():
    """Unused content stays for some seconds, and not for two minutes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LITEFS_PY_DEV_EXPIRY_MS", str(EXPIRY_MS))
        yield


@pytest.fixture(autouse=True)
def no_blocks_are_left(short_expiry, cluster, directory, settle):
    """Each test begins without blocks, and shows at its end that their space comes back."""
    yield
    cluster.heal()
    settle()
    shutil.rmtree(cluster.leader().mount / directory)
    wait_for(lambda: not any(map(blocks_of, cluster.nodes)), 60, "the removal of all blocks")


def blocks_of(node):
    return sorted(node.data.glob("blocks/*/0*"))


def tree_bytes(node):
    tree = node.databases(tree=True)[TREE]
    return tree["pages"] * tree["page_size"]


def block_status(node):
    return node.by_socket("/cluster")[1]["blocks"]


def metric(node, name):
    return int(re.search(rf"^litefs_py_{name} (\d+)", node.ask("/metrics")[1], re.M)[1])


def until_all_have(cluster, count):
    def have_all():
        return all(
            len(blocks_of(node)) == count and not block_status(node)["under_replicated_bytes"]
            for node in cluster.nodes
        )

    wait_for(have_all, 30, f"{count} blocks on each node")


def damage(path, offset=HEADER_BYTES + 100_000):
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def write_random(program, name, size):
    program(f"write({name!r}, random.Random({name!r}).randbytes({size}))")


def has_random(program, name, size):
    return program(f"open({name!r}, 'rb').read() == random.Random({name!r}).randbytes({size})")


def write_in_one_version(program, name, content):
    """A named file is written back if writing takes 2 s. If that happens near the end of a block, the rest of the block
    is a small change, which goes into the tree (`is_worth_a_block`). A file without a name is not written back."""
    program(f"""
        with open(os.open('.', os.O_TMPFILE | os.O_WRONLY, 0o644), 'wb') as file:
            file.write({content}); file.flush()
            os.link(str(file.fileno()), {name!r}, src_dir_fd=os.open('/proc/self/fd', os.O_PATH))""")


def test_content_is_stored_once_and_outside_the_tree(cluster, programs, settle):
    a, b, _ = programs
    size, pages = 9 * MIB + 5, a.node.databases(tree=True)[TREE]["pages"]
    write_in_one_version(a, "f", f"random.Random('f').randbytes({size})")
    # The file has been published, so a quorum has each of its three blocks.
    assert sum(len(blocks_of(node)) for node in cluster.nodes) >= 2 * 3
    settle()
    write_in_one_version(b, "copy", "open('f', 'rb').read()")
    settle()
    assert all(has_random(program, "f", size) for program in programs)
    assert a("open('copy', 'rb').read() == open('f', 'rb').read()")
    until_all_have(cluster, 3)
    assert a.node.databases(tree=True)[TREE]["pages"] - pages < 10
    wait_for(lambda: metric(b.node, "block_bytes") == size, 10, "the metric")


def test_a_block_whose_hash_is_known_is_sent_to_the_nodes_that_lack_it(cluster, programs):
    """The tree has the block's row, as it has when a writer died before it sent anything."""
    a, b, _ = programs
    write_random(a, "f", MIB)
    until_all_have(cluster, 1)
    for node in cluster.nodes:
        blocks_of(node)[0].unlink()
    b("write('again', random.Random('f').randbytes(1 << 20))")
    assert sum(len(blocks_of(node)) for node in cluster.nodes) >= 2


def test_a_node_keeps_a_block_whose_row_it_may_not_have_applied_yet(cluster, programs):
    """The sweep leaves a block whose id is beyond those that the node's tree has reached."""
    a = programs[0]
    write_random(a, "f", MIB)
    until_all_have(cluster, 1)
    (block,) = blocks_of(a.node)
    early = block.with_name(f"{0xFFFF:016x}-{'0' * 32}")
    early.touch()
    a("os.unlink('f')")
    # The sweep goes through the names in their order, so the second one has passed both.
    wait_for(lambda: not block.exists(), 60, "a sweep")
    write_random(a, "g", MIB)
    a("os.unlink('g')")
    wait_for(lambda: not set(blocks_of(a.node)) - {early}, 60, "a second sweep")
    assert early.exists()
    early.unlink()


@pytest.mark.parametrize("turns", [6, slow(18)])
def test_changes_of_every_kind_to_a_large_file(programs, settle, turns):
    """The nodes take turns, and a bytearray is the model."""
    for program in programs:
        program("model, chance = bytearray(), random.Random(7)")
    step = """
        at, size = chance.randrange(14 << 20), chance.choice([1, 70_000, 1 << 20, 5 << 20])
        data, cuts = chance.randbytes(size), chance.random() < 0.25
        model.extend(bytes(max(0, at - len(model))))
        model[at:None if cuts else at + size] = b'' if cuts else data
        if is_writer:
            file = os.open('f', os.O_CREAT | os.O_WRONLY)
            os.ftruncate(file, at) if cuts else os.pwrite(file, data, at)
            os.close(file)"""
    for turn in range(turns):
        for number, program in enumerate(programs):
            program(f"is_writer = {turn % 3 == number}")
            program(step)
        settle()
        assert all(program("open('f', 'rb').read() == model") for program in programs), turn


def test_appended_content_moves_into_blocks_while_the_file_is_open(cluster, programs, settle):
    """Appended content is packed into blocks while the file stays open, and no byte is lost."""
    a, b, c = programs
    a("model = bytearray(); log = os.open('log', os.O_CREAT | os.O_WRONLY | os.O_APPEND)")
    append = "model += (more := os.urandom(30_000)); os.write(log, more); os.fsync(log)"

    def appends_until_packed():
        a(append)
        return a("len(model)") > 5 * MIB and blocks_of(c.node)

    wait_for(appends_until_packed, 120, "a block")
    settle()
    b("reader = open('log', 'rb')")
    # The tree's size is compared with a constant, because it rises and falls while the packing runs.
    # It may keep a quarter of each of the two ranges, and 1 MiB of free pages.
    wait_for(lambda: tree_bytes(c.node) < 3.5 * MIB, 60, "a tree that is smaller than the file")
    a("os.close(log)")
    settle()
    assert b("calls.digest(reader.read(4 << 20))") == a("calls.digest(model[:4 << 20])")
    assert c("calls.digest(open('log', 'rb').read())") == a("calls.digest(model)")


def test_patches_move_into_blocks_while_a_program_keeps_writing(cluster, programs, settle):
    """The patches of a file are packed into a new block while a program writes, and no write is lost."""
    a, b, _ = programs
    write_in_one_version(a, "f", "(model := bytearray(os.urandom(256 << 10)))")
    until_all_have(cluster, 1)
    (first,) = blocks_of(b.node)
    a("""
        def scatter():
            with open('f', 'r+b', 0) as file:
                while not is_over:
                    at = random.randrange(len(model) - 512)
                    model[at:at + 512] = data = os.urandom(512)
                    os.pwrite(file.fileno(), data, at); os.fsync(file); time.sleep(0.02)

        import concurrent.futures, time
        is_over = False
        writer = concurrent.futures.ThreadPoolExecutor().submit(scatter)""")
    wait_for(lambda: not first.exists() and blocks_of(b.node), 120, "a new block")
    a("is_over = True; writer.result()")
    settle()
    assert b("calls.digest(open('f', 'rb').read())") == a("calls.digest(model)")


def test_a_removed_file_stays_readable_for_a_program_that_has_it_open(cluster, programs, settle):
    a, b, _ = programs
    write_random(a, "f", MIB)
    write_random(a, "closed", MIB)
    settle()
    b("file = open('f', 'rb')")
    until_all_have(cluster, 2)
    a("os.unlink('f'); os.unlink('closed')")
    wait_for(lambda: len(blocks_of(b.node)) < 2, 60, "the removal of the other block")
    assert b("file.read() == random.Random('f').randbytes(1 << 20)")
    b("file.close()")


def test_a_node_that_was_away_is_reported_and_fetches_what_it_lacks(cluster, programs, program_on):
    a, away, leader = programs
    away.process.kill()
    cluster.kill(away.node, signal.SIGTERM)
    write_random(a, "f", 10 * MIB)
    wait_for(
        lambda: metric(leader.node, "block_under_replicated_bytes") == 10 * MIB, 20, "a report"
    )
    shown = cluster.command("status", "--config", leader.node.config, check=False).stdout
    assert f"in large files have no reachable copy on {away.node.name}" in shown
    cluster.restart(away.node)
    until_all_have(cluster, 3)
    assert has_random(program_on(away.node), "f", 10 * MIB)


def test_a_damaged_block_is_repaired_when_it_is_read(cluster, programs):
    a, b, _ = programs
    write_random(a, "f", 5 * MIB)
    until_all_have(cluster, 2)
    first, second = blocks_of(b.node)
    sound = first.read_bytes(), second.read_bytes()
    damage(first)
    second.unlink()
    assert has_random(b, "f", 5 * MIB)
    assert (first.read_bytes(), second.read_bytes()) == sound
    b.node.wait_for_log("a block is damaged")


def test_the_scrub_repairs_blocks_that_nobody_reads(make_cluster, program_in):
    cluster = make_cluster({"scrub_interval: 24h": "scrub_interval: 1s"})
    write_random(program_in(cluster.leader().mount), "f", 5 * MIB)
    until_all_have(cluster, 2)
    first, second = blocks_of(cluster.followers()[0])
    sound = first.read_bytes()
    damage(first)
    second.unlink()
    wait_for(lambda: second.exists() and first.read_bytes() == sound, 30, "the repair")
    cluster.stop()


def test_a_block_that_no_node_has_comes_from_the_backup_or_is_an_error(cluster, programs, tmp_path):
    a, b, c = programs
    write_random(a, "saved", MIB)
    until_all_have(cluster, 1)
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        back_up(c.node)
        for node in cluster.nodes:
            damage(blocks_of(node)[0])
        assert has_random(b, "saved", MIB)
        assert "it comes from the backup" in "".join(node.log() for node in cluster.nodes)
    write_random(a, "unsaved", MIB)
    until_all_have(cluster, 2)
    for node in cluster.nodes:
        damage(blocks_of(node)[1])
    assert b.errno("open('unsaved', 'rb').read()") == "EIO"
    wait_for(lambda: metric(b.node, "block_lost_bytes") == MIB, 20, "the metric")
    assert b("len(os.pread(os.open('unsaved', os.O_RDONLY), 100, 900_000))") == 100
    b.process.kill()


def test_voters_change_only_when_a_quorum_of_them_has_the_blocks(tmp_path, program_in):
    """The voters change only when a quorum of the new ones has every block. The second node cannot store blocks at
    first, because a file is in the place of their directory."""
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as (first, second):
        first.init().start()
        with program_in(first.mount) as program:
            write_random(program, "f", 5 * MIB)
        second.join(first.ask_cli("token", "create").stdout.strip(), first, check=True)
        (second.data / "blocks").touch()
        second.start()
        wait_for(lambda: block_status(second)["missing_bytes"] == 5 * MIB, 20, "missing blocks")
        answer = first.ask_cli("member", "promote", "n2", "--json", check=False)
        assert first.members()["n2"] != "voter", answer
        first.sql("app.db", TABLE, ROWS)
        (second.data / "blocks").unlink()
        wait_for(lambda: first.members()["n2"] == "voter", 60, "the promotion")
        assert len(blocks_of(second)) == 2


def test_a_block_stops_waiting_for_a_voter_that_is_removed(tmp_path, program_in):
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as (first, second):
        first.init(write=["commit_timeout: 5m"]).start()
        # The tree records a change of the voters only if it exists by then.
        run("mkdir", first.mount / "directory")
        second.become_member(first)
        shutil.rmtree(second.data / "blocks", ignore_errors=True)
        (second.data / "blocks").touch()
        with program_in(first.mount) as program:
            program.begin(f"write('f', random.randbytes({MIB}))")
            wait_for(lambda: blocks_of(first), 20, "the block on the writer's node")
            first.ask_cli("member", "remove", "n2")
            assert program.finish() == {"value": None}


def test_dropping_what_was_set_aside_keeps_the_last_copy_of_a_block(cluster, programs):
    a, b, _ = programs
    write_random(a, "f", MIB)
    until_all_have(cluster, 1)
    aside = a.node.data / "aside" / "earlier"
    shutil.copytree(a.node.data / "blocks", aside / "blocks")
    for node in cluster.nodes:
        damage(blocks_of(node)[0])
    cluster.command("diverged", "drop", aside.name, "--config", a.node.config)
    assert not aside.exists()
    b.node.barrier()
    assert has_random(b, "f", MIB)


# Drafts that could not be published


def unpublished(node):
    return node.by_socket("/cluster")[1]["unpublished_files"]


def test_a_removal_on_another_node_ends_a_draft_that_found_no_room(cluster, programs, directory):
    a, b, c = programs
    with ExitStack() as small_disks:
        for blocks in (b.node.data / "blocks", c.node.data / "blocks"):
            blocks.mkdir(exist_ok=True)
            run("mount", "-t", "tmpfs", "-o", "size=128k", "tmpfs", blocks)
            small_disks.callback(run, "umount", "-l", blocks)
        assert a.errno("write('f', os.urandom(1 << 20))") == "ENOSPC"
        cluster.restart(a.node)
        assert unpublished(a.node) == [f"{directory}/f"]
        b.node.barrier()
        b("os.unlink('f')")
        wait_for(lambda: not unpublished(a.node), 60, "the end of the draft")
    assert not (a.node.mount / "lost+found" / directory).exists()


def test_a_late_draft_is_set_aside_whole_after_its_blocks_have_expired(
    cluster, programs, program_on, directory
):
    a, *others = programs
    # The size of each file and of its edit. The first ends with a piece in the tree, and the second with a padded block.
    files = {"small-edit": (4 * MIB + 1000, 100), "large-edit": (MIB + 7, MIB // 2)}
    for name, (size, _) in files.items():
        write_random(a, name, size)
    until_all_have(cluster, 2)
    a(f"files = {{name: os.open(name, os.O_RDWR) for name in {list(files)}}}")
    for other in others:
        other.kill()
        cluster.kill(other.node)
    with a.node.impatient():
        for name, (_, edit) in files.items():
            a(f"os.write(files[{name!r}], b'x' * {edit})")
            assert a.errno(f"os.close(files[{name!r}])") == "EIO"
    cluster.kill(a.node)
    for other in others:
        cluster.restart(other.node)
    wait_for(others[0].node.is_ready, 60, "a quorum")
    b = program_on(others[0].node)
    b(f"for name in {list(files)}: write(name, 'replaced')")
    wait_for(lambda: not blocks_of(b.node), 60, "the expiry")
    cluster.restart(a.node)
    aside = b.node.mount / "lost+found" / directory
    try:
        wait_for(lambda: not unpublished(a.node), 60, "the end of the drafts")
        b.node.barrier()
        for name, (size, edit) in files.items():
            (copy,) = aside.glob(f"*-{name}")
            b(f"expected = b'x' * {edit} + random.Random({name!r}).randbytes({size})[{edit}:]")
            assert b(f"open('{copy}', 'rb').read() == expected")
            assert b(f"read({name!r})") == "replaced"
    finally:
        shutil.rmtree(aside, ignore_errors=True)


# The backup


@pytest.fixture(params=[slow("plain"), "encrypted"])
def target(request, tmp_path):
    files = {}
    if request.param == "encrypted":
        files["key_file"] = tmp_path / "key"
        files["key_file"].write_text("k" * 44 + "\n")
    return Target.in_directory(tmp_path / "backup", **files)


def stored(target):
    """The blocks in the target, each with its inode, which a second upload would change."""
    return {path: path.stat().st_ino for path in sorted(target.directory.glob(f"{TREE}/blocks/*"))}


def test_the_backup_uploads_each_block_once_and_restores_it(
    cluster, programs, program_in, directory, target, tmp_path
):
    """A new leader uploads only the blocks that the backup lacks, and each way to restore gives the files back."""
    a, _, leader = programs
    write_random(a, "before", 5 * MIB)
    with backing_up(cluster.nodes, target):
        back_up(a.node)
        first = stored(target)
        assert len(first) == 2
        cluster.command("switchover", "--config", leader.node.config)
        write_random(a, "after", 100_000)
        a("os.link('after', 'link'); os.setxattr('after', 'user.a', b'b'); write('small', 'x')")
        back_up(a.node)
    assert first.items() < stored(target).items() and len(stored(target)) == 3
    hashes = [path.name.split("-")[1] for path in blocks_of(a.node)]
    shows_hashes = any(one in path.name for one in hashes for path in stored(target))
    assert shows_hashes == (not target.secrets)

    def check(path):
        with program_in(path) as program:
            assert program("listing()") == a("listing()")
            assert program("os.path.samefile('after', 'link')")
            assert program("os.getxattr('link', 'user.a') == b'b'")

    target.command("restore", directory, tmp_path / "copy")
    check(tmp_path / "copy")
    target.restore(TREE, tmp_path / "tree")
    target.command("unpack", tmp_path / "tree", tmp_path / "from-backup")
    check(tmp_path / "from-backup" / directory)
    cluster.command("unpack", tmp_path / "tree", tmp_path / "from-node", "--config", a.node.config)
    check(tmp_path / "from-node" / directory)
    with taken_down([Machine(tmp_path, "new", PROGRAM)]) as (new,):
        restore = ["--restore", target.url, *target.secrets]
        new.cli("init", "--cluster", "new", *new.place(), *restore, check=True)
        new.configure().start()
        check(new.mount / directory)


def test_a_drill_finds_damaged_and_missing_blocks_and_they_are_sent_again(
    cluster, programs, directory, tmp_path
):
    a, target = programs[0], Target.in_directory(tmp_path / "backup")
    write_random(a, "f", 5 * MIB)
    with backing_up(cluster.nodes, target):
        back_up(a.node)
        first, second = stored(target)
        sound = first.read_bytes(), second.read_bytes()
        damage(first)
        assert first.name in refusal(target.command("backup", "drill", check=False))
        assert "is damaged" in refusal(
            target.command("restore", directory, tmp_path / "f", check=False)
        )
        second.unlink()
        configure(cluster.nodes, drill_interval="1s")
        wait_for(lambda: status(cluster.leader())["proven_ms"], 60, "a drill that passes")
    assert (first.read_bytes(), second.read_bytes()) == sound


def test_blocks_that_a_recovery_has_lost_return_and_reach_the_backup(tmp_path, program_in):
    """One is written again, and the other comes with a former member."""
    target = Target.in_directory(tmp_path / "backup")
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as (first, second):
        second.become_member(first.init().start())
        with program_in(first.mount) as program:
            write_random(program, "f", MIB)
            write_random(program, "g", MIB)
        first.stop()
        second.stop()
        shutil.rmtree(first.data / "blocks")
        first.ask_cli("recover", "--i-accept-data-loss")
        first.start()
        configure([first], targets=[target.settings], drill_interval="0s")
        wait_for(lambda: metric(first, "block_lost_bytes") == 2 * MIB, 20, "the loss")
        incomplete = back_up(first, check=False)
        assert incomplete.returncode == DATA and "lacks 2.0 MiB" in incomplete.stderr
        lost = re.compile(r'a part of a file cannot be read path="(.*)"')
        wait_for(lambda: lost.findall(first.log()) == ["f", "g"], 20, "the names in the log")
        assert not stored(target)
        with program_in(first.mount) as program:
            program("write('again', random.Random('f').randbytes(1 << 20))")
            assert back_up(first, check=False).returncode == DATA
            assert len(stored(target)) == 1
            assert program.errno("open('g', 'rb').read()") == "EIO"
            second.start(ready=False).ends()
            second.join(token(first), first, check=True, replace=True)
            second.start()
            configure([second], targets=[target.settings], drill_interval="0s")
            wait_for(lambda: len(blocks_of(first)) == 2, 60, "the block that was set aside")
            assert has_random(program, "g", MIB)
        wait_for(lambda: back_up(first, check=False).returncode == 0, 60, "a backup")
        assert len(stored(target)) == 2


def test_a_writer_whose_version_has_expired_still_merges(programs, settle, set_aside):
    """newest-wins: the two programs change different bytes of one piece, and much time passes in between."""
    a, b, _ = programs
    a("write('f', 'aa bb'); f = open('f', 'r+b', 0)")
    b("with open('f', 'r+b') as f: f.seek(3); f.write(b'BB')")
    # An export holds a block that is removed later, so that it goes no sooner than the old piece.
    assert tree_bytes_exported(b.node)
    b(f"write('clock', os.urandom({MIB})); os.remove('clock')")
    wait_for(lambda: not blocks_of(b.node), 60, "the expiry")
    a("f.write(b'AA'); f.close()")
    settle()
    assert (b("read('f')"), set_aside(b, "f")) == ("AA BB", [])
