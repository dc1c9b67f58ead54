"""A node that stops hands its applications over before it unmounts."""

import signal

from harness import LONG, run, wait_for
from harness.guards import Guard, wait_for_state

APPLICATION = (
    """trap 'echo saved > "$0/last"; exit' TERM; echo trapped; while :; do sleep 0.1; done"""
)


def test_the_application_saves_its_files_and_moves_before_its_lease_ends(cluster):
    first, second = (
        Guard(
            node,
            "app",
            "--lease",
            "2m",
            ports=(None, None),
            command=["sh", "-c", APPLICATION, node.mount / "app"],
        )
        for node in cluster.followers()
    )
    try:
        first.start()
        wait_for(lambda: "trapped\n" in first.log(), LONG, "the application")
        second.start()
        wait_for_state(first.node, "app", "running", standbys=[second.node.name])
        cluster.kill(first.node, signal.SIGTERM)
        wait_for(lambda: "trapped\n" in second.log(), LONG, "the next instance")
        assert run("cat", second.data / "last").stdout == "saved\n"
        assert not list(first.node.mount.iterdir())
        cluster.restart(first.node)
        wait_for_state(second.node, "app", "running", standbys=[first.node.name])
    finally:
        first.stop()
        second.stop()
