"""The clients against real nodes: what they say, and what they raise when nodes fail."""

import asyncio
from contextlib import closing

import pytest
from litefs_py import AsyncClient, Client, NodeDown, NotAllowed, QuorumLost, Refused, WaitTimeout
from litefs_py.adapters.http import decode

from harness.processes import TIMEOUT_FACTOR


def write(node, name, *statements):
    with node.connect(name, busy_timeout=5 * TIMEOUT_FACTOR) as connection:
        for statement in statements:
            connection.execute(statement)
        connection.commit()
        token = connection.token()
    connection.close()
    return token


def test_the_position_of_one_database_takes_one_row(litefs_cluster, litefs_database, monkeypatch):
    node, other = litefs_cluster.leader(), f"a b&{litefs_database}"
    tokens = [write(node, name, "CREATE TABLE t(a)") for name in (litefs_database, other)]
    rows, parse = [], decode.databases

    def counted(answer):
        rows.append(len(parsed := parse(answer)))
        return parsed

    monkeypatch.setattr(decode, "databases", counted)
    assert node.client.position(other).txid >= tokens[1][other]
    assert node.client.token(other).keys() == {other}
    node.client.wait(tokens[0], 5 * TIMEOUT_FACTOR)
    assert set(rows) == {1}
    assert node.client.position("missing.db") is None
    assert node.client.token(litefs_database, other).keys() == {litefs_database, other}


def test_answers_are_parsed(litefs_cluster, litefs_database):
    leader, follower = litefs_cluster.leader(), litefs_cluster.followers()[0]
    token = write(follower, litefs_database, "CREATE TABLE t(a)", "INSERT INTO t VALUES (1)")
    status = follower.client.status()
    assert (status.leader, status.role, status.can_write) == (leader.name, "replica", True)
    assert {member.name for member in status.members} == {"n1", "n2", "n3"}
    for node in litefs_cluster.nodes:
        node.client.barrier(5 * TIMEOUT_FACTOR)
        assert node.client.position(litefs_database).txid == token[litefs_database]
        node.client.wait(token, 5 * TIMEOUT_FACTOR)
        node.mount.wait(token, 5 * TIMEOUT_FACTOR)
    assert follower.client.health("replica", lag="10s").ok
    assert not follower.client.health("primary").ok
    checked = follower.client.check(litefs_database)
    assert checked.sound
    assert len(checked.copies) == 3
    assert follower.client.history()[-1]["leader"] == leader.name


def test_switchover(litefs_cluster):
    follower = litefs_cluster.followers()[0]
    assert follower.client.switchover(follower.name).leader == follower.name
    assert litefs_cluster.leader() is follower
    with pytest.raises(Refused):
        follower.client.switchover(follower.name)
    # Over TCP it needs a token, and these nodes have none.
    with Client(follower.api) as client, pytest.raises(NotAllowed):
        client.switchover()


def test_the_client_fails_over_to_another_endpoint(litefs_cluster):
    leader, other = litefs_cluster.leader(), litefs_cluster.followers()[0]
    with Client([leader.api, other.api], timeout=3) as client:
        assert client.status().name == leader.name
        litefs_cluster.kill(leader)
        assert client.status().name == other.name
        with pytest.raises(NodeDown):
            client.node_status()
        with pytest.raises(NodeDown):
            client.barrier(1)
    litefs_cluster.heal()
    frozen, well = litefs_cluster.nodes[:2]
    litefs_cluster.pause(frozen)
    with Client([frozen.api, well.api], timeout=2) as client:
        assert client.status().name == well.name
        with pytest.raises(WaitTimeout):
            client.node_status()


def test_writes_fail_without_a_quorum(litefs_cluster, litefs_database):
    alone = litefs_cluster.leader()
    token = write(alone, litefs_database, "CREATE TABLE t(a)")
    for node in litefs_cluster.followers():
        litefs_cluster.kill(node)
    with pytest.raises((QuorumLost, WaitTimeout)):
        alone.client.barrier(1)
    with pytest.raises(QuorumLost):
        alone.client.barrier(2)
    # Readers go on.
    alone.mount.wait(token, 1)
    with pytest.raises(WaitTimeout):
        alone.mount.wait({litefs_database: token[litefs_database] + 1}, 0.2)


def test_the_async_client_works_on_a_cluster(litefs_cluster, litefs_database):
    leader, follower = litefs_cluster.leader(), litefs_cluster.followers()[0]
    token = write(leader, litefs_database, "CREATE TABLE t(a)")

    async def ask():
        async with AsyncClient([follower.socket, leader.socket]) as client:
            await client.wait(token, 5 * TIMEOUT_FACTOR)
            await client.barrier(5 * TIMEOUT_FACTOR)
            assert (await client.position(litefs_database)).txid == token[litefs_database]
            await follower.mount.wait_async(token, 5 * TIMEOUT_FACTOR)
            with pytest.raises(WaitTimeout):
                await follower.mount.wait_async({litefs_database: 10**6}, 0.1)
            assert (await client.switchover(follower.name)).leader == follower.name
            litefs_cluster.kill(follower)
            assert (await client.status()).name == leader.name
            with pytest.raises(NodeDown):
                await client.databases()

    asyncio.run(ask())


def test_events_resume_at_another_node(litefs_cluster, litefs_database):
    leader, other = litefs_cluster.leader(), litefs_cluster.followers()[0]
    first = write(leader, litefs_database, "CREATE TABLE t(a)")[litefs_database]
    litefs_cluster.settle(litefs_database)

    async def follow():
        async with AsyncClient([leader.socket, other.api]) as client:
            events, seen = client.events(litefs_database, types=["position", "leader"]), []
            async for event in events:
                seen.append(event)
                if event.type == "state":
                    litefs_cluster.kill(leader)
                    for _ in range(3):
                        write(other, litefs_database, "INSERT INTO t VALUES (1)")
                    last = other.client.position(litefs_database)
                elif event.position == last:
                    await events.aclose()
            return seen

    state, *later = asyncio.run(asyncio.wait_for(follow(), 60 * TIMEOUT_FACTOR))
    assert later[0].type == "leader"
    assert later[0].data["leader"] not in (None, leader.name)
    began = state.databases[litefs_database]
    txids = [event.position.txid for event in later if event.position]
    assert began.txid >= first
    assert txids == list(range(began.txid + 1, txids[-1] + 1))
    assert len(txids) >= 3
    with closing(other.client.events(litefs_database, types="position", after=began)) as again:
        assert next(again).position.txid == txids[0]
    with pytest.raises(NodeDown):
        next(leader.client.events())
