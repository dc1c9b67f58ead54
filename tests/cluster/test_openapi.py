"""The OpenAPI document is valid, equals the one in docs/, and matches the responses of a real node."""

import hashlib
import json

import pytest
from jsonschema import Draft202012Validator

from harness import PROGRAM, ROOT, run, wait_for
from harness.backups import Target, backing_up
from harness.event_stream import Subscriber
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.processes import TIMEOUT_FACTOR
from harness.witness import Witness

# OpenAPI 3.1's own schema, by the OpenAPI Initiative (Apache License 2.0).
SPECIFICATION = json.loads((ROOT / "tests/fixtures/openapi-3.1.json").read_text())


@pytest.fixture(scope="module")
def document(shared_cluster):
    return shared_cluster.nodes[0].by_socket("/openapi.json")[1]


def test_the_document_is_valid_and_in_the_manual(document):
    Draft202012Validator(SPECIFICATION).validate(document)
    for schema in document["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)
    assert document == json.loads((ROOT / "docs/reference/openapi.json").read_text())
    operations = [o for methods in document["paths"].values() for o in methods.values()]
    assert len({o["operationId"] for o in operations}) == len(operations)
    assert all(o["summary"] and o["responses"] for o in operations)


def strict(components):
    """Makes a schema reject all fields that it does not describe."""
    schemas = {
        name: {**schema, "unevaluatedProperties": False} if "properties" in schema else schema
        for name, schema in components["schemas"].items()
    }
    return {"schemas": schemas}


class Node:
    """Sends requests, and validates each response against the document."""

    def __init__(self, node, document):
        self.node, self.document, self.seen = node, document, set()
        self.components = strict(document["components"])

    def ask(self, method, path, body=None, by_socket=True, **names):
        """Returns the status code. `names` fill the placeholders of the path."""
        ask = self.node.by_socket if by_socket else self.node.ask
        arguments = {"body": body} if body is not None else {}
        code, answer = ask(path.format(**names), method, timeout=20 * TIMEOUT_FACTOR, **arguments)
        self.answer = answer
        operation = self.document["paths"][path.partition("?")[0]][method.lower()]
        told = operation["responses"].get(str(code))
        assert told, f"{method} {path} answers {code}: {answer}"
        for kind, content in told.get("content", {}).items():
            assert method not in ("HEAD", "OPTIONS")
            if kind == "application/json":
                schema = {**content["schema"], "components": self.components}
                Draft202012Validator(schema).validate(answer)
            else:
                assert isinstance(answer, str if kind.startswith("text/") else bytes)
        self.seen.add((method.lower(), path.partition("?")[0], code))
        return code


def test_responses_match_the_document(cluster, db, document, tmp_path):
    cluster.create(db, "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    nodes = [Node(node, document) for node in (cluster.leader(), cluster.followers()[0])]
    for node in nodes:
        for path, methods in document["paths"].items():
            is_plain = "{" not in path and path != "/events" and not path.startswith("/backup/")
            for method in {"get", "head", "options"} & methods.keys() if is_plain else ():
                assert node.ask(method.upper(), path) in (200, 503)
    for node in nodes:
        assert node.ask("GET", "/replica?lag=x") == 400
        assert node.ask("POST", "/barrier?timeout=20s") == 200
        for query in ("timeout=2", "timeout=2m", "time=2s"):
            assert node.ask("POST", f"/barrier?{query}") == 400
        assert node.ask("POST", "/check", {"database": db}) == 200
        assert node.ask("POST", "/check", {"database": "../x"}) == 400
        for method, path in (("POST", "/switchover"), ("POST", "/check"), ("PATCH", "/config")):
            assert node.ask(method, path, by_socket=False) == 403
            assert node.ask(method, path, {"x": "y" * 100_000}) == 413
        assert node.ask("PATCH", "/config", {"log": {"level": "warn"}}) == 200
        assert node.ask("GET", "/config") == 200
        assert node.ask("PATCH", "/config", {"log": None}) == 200
        assert node.ask("PATCH", "/config", {"logg": None}) == 422
        assert node.ask("PATCH", "/config", {"journal": "any"}) == 412
        leader = cluster.leader()
        assert node.ask("POST", "/switchover", {"to": leader.name}) == 412
        other = next(n for n in cluster.nodes if n is not leader)
        cluster.wait_caught_up()
        assert node.ask("POST", "/switchover?timeout=40s", {"to": other.name}) == 200
        assert node.ask("GET", "/history") == 200
    assert nodes[0].ask("POST", "/backup") == 412
    assert nodes[0].ask("POST", "/restore", {"database": db}) == 412
    assert nodes[0].ask("GET", "/backup/contents") == 412
    assert nodes[0].ask("POST", "/logins") == 200
    assert nodes[0].ask("DELETE", "/logins/current") == 200
    assert nodes[0].ask("POST", "/notify/test") == 200
    assert nodes[0].ask("POST", "/incidents/restores", {"path": db, "text": "a note"}) == 200
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        wait_for(lambda: nodes[0].ask("POST", "/backup", {"take_over": False}) == 200, 30)
        assert nodes[0].ask("GET", "/backup/contents") == 200
        catalog = f"target=file://{tmp_path}/backup&name=.catalog"
        assert nodes[0].ask("GET", f"/backup/directory?{catalog}") == 200
        for name, code in ((max(filter(str.isdigit, nodes[0].answer)), 200), ("none", 410)):
            assert nodes[0].ask("GET", f"/backup/file?{catalog}/{name}&offset=0&bytes=1") == code
        for method in ("GET", "HEAD", "OPTIONS"):
            wait_for(lambda method=method: nodes[0].ask(method, "/safe") == 200, 30)
        assert nodes[0].ask("POST", "/restore?timeout=1ms", {"database": db}) == 202
        wait_for(lambda: nodes[0].ask("GET", "/restore") and nodes[0].answer["restored"], 30)
    databases_in_and_out(nodes[0], db)
    types = set(document["components"]["schemas"]["EventType"]["enum"])
    with Subscriber([nodes[0].node], type=sorted(types)) as subscriber:
        nodes[0].node.sql("gone.db", "CREATE TABLE t(x)")
        run("rm", nodes[0].node.db("gone.db"))
        applications(nodes[0], cluster)
        witness(nodes[0], tmp_path)
        members_and_tokens(nodes[0], cluster)
        cluster.command("switchover", "--dir", cluster.directory)
        wait_for(lambda: {event["type"] for event in subscriber.events} == types, 30, "all types")
    # An event joins the fields of two schemas, so only the whole is strict.
    schema = {**nodes[0].components["schemas"]["Event"], "components": document["components"]}
    for event in subscriber.events:
        Draft202012Validator(schema).validate(event)
    nodes[0].seen.add(("get", "/events", 200))
    good = (200, 202)
    seen = {(method, path) for node in nodes for method, path, code in node.seen if code in good}
    # Nothing was set aside here. tests/cluster/test_diverged.py tests these routes.
    seen |= {("get", "/diverged/{id}/export"), ("delete", "/diverged/{id}")}
    # Its success is an upgrade of the connection, which the second guard of `applications` has used.
    seen.add(("post", "/applications/{name}/connections"))
    # So is this one's, which tests/cluster/test_app_exec.py uses.
    seen.add(("post", "/applications/{name}/commands"))
    described = {(m, path) for path, methods in document["paths"].items() for m in methods}
    assert seen == described, "each was answered with success by one of them"


def databases_in_and_out(node, db):
    begin, upload = "/databases/{name}/import", "/databases/{name}/import/{upload}"
    assert node.ask("GET", "/databases/{name}/export", name=db) == 200
    file = node.answer
    assert node.ask("GET", "/databases/{name}/export", name="none.db") == 404
    wanted = {"bytes": len(file), "sha256": hashlib.sha256(file).hexdigest()}
    assert node.ask("POST", begin, wanted, name=db) == 409
    for _ in range(2):
        assert node.ask("POST", begin, wanted, name="in.db") == 200
        names = {"name": "in.db", "upload": node.answer["upload"]}
        assert node.ask("PUT", upload + "?offset=0", file, **names) == 200
        if not node.seen & {("delete", upload, 200)}:
            assert node.ask("DELETE", upload, **names) == 200
    assert node.ask("POST", upload + "?timeout=30s", **names) == 200
    assert node.ask("GET", "/diverged/{id}/export", id="none") == 404
    assert node.ask("DELETE", "/diverged/{id}", id="none") == 404


def applications(node, cluster):
    path, web = "/applications/{name}", {"name": "web"}
    guards = [Guard(one, "web", *LONG_LEASE) for one in cluster.nodes[:2]]
    try:
        for guard in guards:
            assert guard.start().get()["node"] == "n1"
        wait_for_state(node.node, "web", "running", standbys=["n2"])
        assert node.ask("GET", path, **web) == 200
        options = {**node.answer["options"], "directory": "other"}
        assert node.ask("GET", path + "/log?node=n2", **web) == 200
        assert node.ask("GET", path + "/log?lines=0", **web) == 400
        assert node.ask("GET", path + "/log", by_socket=False, **web) == 403
        assert node.ask("POST", path + "/connections?epoch=1", **web) == 400
        assert node.ask("GET", path, **web) == 200
        mark = {"epoch": node.answer["epoch"], "output_gate": 0, "mark": 0}
        assert node.ask("POST", path + "/syncs", mark, **web) == 200
        assert node.ask("POST", path + "/syncs", by_socket=False, **web) == 403
        assert node.ask("POST", path + "/barrier", **web) == 200
        assert node.ask("POST", path + "/move?timeout=20s", {"to": "n2"}, **web) == 200
        assert node.ask("POST", path + "/move", {"to": "n3"}, **web) == 412
        for verb in ("stop", "start", "restart"):
            assert node.ask("POST", path + f"/{verb}?timeout=20s", **web) == 200
            assert node.ask("POST", path + f"/{verb}", name="none") == 404
            assert node.ask("POST", path + f"/{verb}", by_socket=False, **web) == 403
        begin = {"begin": {"kind": "restore", "revision": None, "software": ""}}
        for action in (begin, {"cancel": {"why": "a test"}}):
            step = {"worker": 1, "action": action, "ticket": None}
            assert node.ask("POST", path + "/operation", step, **web) == 200, node.answer
        assert node.ask("GET", path + "/history", **web) == 200
        for method in ("POST", "DELETE"):
            assert node.ask(method, "/members/{name}/drain?timeout=20s", name="n3") == 200
        assert node.ask("DELETE", path, **web) == 412
    finally:
        for guard in guards:
            guard.stop()
    assert node.ask("DELETE", path, **web) == 200
    report = {"guard": 1, "options": options, "instance": {"type": "unknown"}, "is_leaving": False}
    assert node.ask("POST", path + "/reports", report, name="other") == 200
    assert node.ask("POST", path + "/reports", report, name="-") == 400
    # The second request names a revision that the first one has replaced.
    for code in (200, 503):
        (node.node.data / f"exec-ticket-{'1' * 32}").touch()
        assert (
            node.ask("DELETE", f"/approvals/{{name}}?revision=0&ticket={'1' * 32}", **web) == code
        )


def witness(node, tmp_path):
    with Witness(tmp_path / "witness", PROGRAM) as running:
        body = {"address": running.address, "token": running.token}
        assert node.ask("POST", "/witness", body | {"token": "x"}) == 412
        assert node.ask("POST", "/witness", body) == 200
        wait_for(lambda: node.ask("GET", "/cluster") and node.answer["witness"], 30)
        assert node.ask("DELETE", "/witness") == 200
        assert node.ask("DELETE", "/witness") == 404


def members_and_tokens(node, cluster):
    assert node.ask("POST", "/tokens", {"ttl": "1h"}) == 200
    assert node.ask("DELETE", "/tokens/{id}", id=node.answer["id"]) == 200
    assert node.ask("DELETE", "/tokens/{id}", id="none") == 404
    follower = cluster.followers()[0]
    assert node.ask("GET", "/members/{name}/can-stop?wipe=true", name=follower.name) == 200
    assert node.ask("POST", "/members/{name}/demote", name=follower.name) == 200
    assert node.ask("POST", "/members/{name}/promote", name=follower.name) in (200, 202)
    address = next(
        one["address"] for one in node.node.ask("/members")[1] if one["name"] == follower.name
    )
    moved = {"address": address}
    assert node.ask("POST", "/members/{name}/address", moved, name=follower.name) == 200
    assert node.ask("POST", "/members/{name}/address", moved, name="none") == 404
    assert node.ask("POST", "/members", {"name": "new", "address": "127.0.0.1:9"}) == 200
    assert node.ask("POST", "/members", {"name": "new", "address": "127.0.0.1:9"}) == 409
    assert node.ask("DELETE", "/members/{name}", name="new") == 200
    assert node.ask("DELETE", "/members/{name}", name="new") == 404
    assert node.ask("POST", "/files/upgrade") == 200
    assert node.ask("POST", "/ca/rotate") == 202
