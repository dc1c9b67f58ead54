"""The clients steer an application of `litefs-py run`."""

import asyncio
import subprocess
from contextlib import ExitStack

import pytest
from litefs_py import AsyncClient, NotFound, Refused, find_program
from litefs_py.cluster import wait_for


def test_an_application_is_listed_moved_stopped_and_forgotten(litefs_cluster):
    nodes = litefs_cluster.nodes[:2]
    client = nodes[0].client
    with ExitStack() as guards:
        for node in nodes:
            command = [
                find_program(),
                "run",
                "web",
                "--data",
                node.mount.path / "web",
                "--lease",
                "2m",
            ]
            command += ["--api", node.socket, "--", "sleep", "600"]
            guards.callback(guards.enter_context(subprocess.Popen(command)).terminate)
        wait_for(
            lambda: any(one.state == "running" and one.standbys for one in client.applications()),
            60,
            "a standby",
        )
        (before,) = client.status().applications
        assert (before.name, before.options.directory, before.guards) == (
            "web",
            "web",
            ["n1", "n2"],
        )

        moved = client.move_application("web", before.standbys[0])
        assert (moved.state, moved.node) == ("running", before.standbys[0])
        assert moved.epoch > before.epoch
        assert [one.node for one in client.drain(moved.node)] == [before.node]
        wait_for(lambda: client.status().drained == [moved.node], 60, "the drained node")
        assert client.undrain(moved.node)[0].standbys == [moved.node]

        async def stop_and_start():
            async with AsyncClient(nodes[1].socket) as other:
                return await other.stop_application("web"), await other.start_application("web")

        assert [one.state for one in asyncio.run(stop_and_start())] == ["stopped", "running"]
        with pytest.raises(Refused, match="guards are still running"):
            client.forget_application("web")
    client.forget_application("web")
    with pytest.raises(NotFound):
        client.stop_application("web")
