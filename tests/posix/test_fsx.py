"""fsx changes one file by random calls, and compares all that it reads with its own copy."""

import pytest

from harness import run

OPERATIONS = 10_000
# How often fsx makes each call, relative to the others.
PLAIN = {
    "read": 10,
    "write": 10,
    "mapread": 10,
    "mapwrite": 10,
    "truncate": 3,
    "close_open": 2,
    "invalidate": 1,
    "fsync": 1,
    "fdatasync": 1,
    "sendfile": 1,
    "posix_fadvise": 1,
    "copy_file_range": 2,
}
HOLES = PLAIN | {"posix_fallocate": 3, "punch_hole": 3}


@pytest.mark.parametrize(
    ("seed", "where", "size", "msync", "weights"),
    [
        pytest.param(1, "leader", 256 << 10, True, PLAIN, id="leader"),
        pytest.param(2, "follower", 4 << 20, True, PLAIN, id="follower"),
        pytest.param(3, "follower", 256 << 10, False, PLAIN, id="without-msync"),
        pytest.param(4, "follower", 1 << 20, True, HOLES, id="holes"),
    ],
)
def test_fsx(cluster, tool, tmp_path, seed, where, size, msync, weights):
    """programs-run: every read gives what a plain file would. Afterwards all nodes have the writer's content."""
    node = cluster.leader() if where == "leader" else cluster.followers()[0]
    name, config = f"fsx-{seed}", tmp_path / "fsx.toml"
    lines = [f"flen = {size}", f"nomsyncafterwrite = {str(not msync).lower()}", "[weights]"]
    config.write_text("\n".join(lines + [f"{call} = {n}" for call, n in weights.items()]))
    options = ["-f", config, "-N", OPERATIONS, "-S", seed, "-P", tmp_path]
    done = run(tool("fsx"), *options, node.mount / name, check=False, deadline=480)
    said = done.stdout + done.stderr
    assert done.returncode == 0 and "A-OK" in said, f"{said[:2000]}\n...\n{said[-4000:]}"

    run("sync", node.mount / name)
    for other in cluster.nodes:
        other.barrier()
        run("cmp", node.mount / name, other.mount / name)
