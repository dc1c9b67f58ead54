"""Settings that have to be equal on all nodes, and the files that a configuration names."""

import json
import re

from harness import LOG_SCHEMA, PROGRAM, DevCluster, run, wait_for
from harness.backups import TABLE, Target, back_up, backing_up
from harness.exit_codes import CONFIG
from harness.fixtures import taking_down


def running(node, section):
    return node.by_socket("/config")[1]["running"][section]


def differences(node):
    return node.by_socket("/cluster")[1]["config_differences"]


def test_one_command_sets_the_backup_of_all_nodes(cluster, db, tmp_path):
    target, (away, node) = Target.in_directory(tmp_path / "backup"), cluster.followers()

    def config_set(*words):
        return cluster.command("config", "set", *words, "--config", node.config)

    cluster.kill(away)
    wait_for(lambda: not all(one["reachable"] for one in node.ask("/members")[1]), 30)
    assert f"{away.name} cannot be reached" in config_set("backup.targets", target.url).stderr
    assert running(cluster.leader(), "backup")["targets"][0]["url"] == target.url
    cluster.heal()
    wait_for(lambda: running(away, "backup")["targets"], 30, "the node that was down to get it")
    cluster.wait_caught_up()
    cluster.command("switchover", "--to", away.name, "--config", node.config)
    node.sql(db, TABLE)
    back_up(node)
    assert target.lines(db)

    config_set("backup.keep", "30d", "--local")
    named = [{"key": "backup.keep", "nodes": [node.name]}]
    wait_for(lambda: differences(away) == named, 30, "the difference")
    for command in ("status", "doctor"):
        said = cluster.command(command, "--config", away.config, check=False).stdout
        assert f"backup.keep differs on {node.name}" in said
    assert "litefs_py_config_differences 1" in away.ask("/metrics")[1]
    config_set("backup", "null")
    assert not any(running(one, "backup")["targets"] for one in cluster.nodes)
    wait_for(lambda: not any(map(differences, cluster.nodes)), 30, "no difference")


def test_without_a_quorum_only_the_own_settings_change(cluster):
    node, others = cluster.followers()[0], [cluster.leader(), cluster.followers()[1]]
    assert "cluster version 6\nsafety" in cluster.command("status", "--config", node.config).stdout
    before = running(node, "backup")["keep"]
    for other in others:
        cluster.kill(other)
    patch = {"backup": {"keep": "9d"}, "wal_warn_bytes": "1GiB"}
    code, answer = node.by_socket("/config?everywhere=true", "PATCH", patch)
    assert code == 503 and "--local" in answer["error"]
    assert (
        node.by_socket("/config")[1]["changed"].keys().isdisjoint(["backup.keep", "wal_warn_bytes"])
    )
    for value, expected in (("9d", "216h"), ("null", before)):
        cluster.command("config", "set", "backup.keep", value, "--local", "--config", node.config)
        assert running(node, "backup")["keep"] == expected


def test_missing_secrets_are_reported(cluster, tmp_path):
    node, secret, file = cluster.nodes[0], tmp_path / "secret", tmp_path / "config.yml"
    plain = node.by_socket("/config")[1]["file"]
    for key, change in [
        ("api.token_file", {"api": plain["api"] | {"token_file": str(secret)}}),
        ("key_file", {"backup": {"targets": [{"url": "file:///b", "key_file": str(secret)}]}}),
        ("credentials", {"backup": {"targets": [{"url": "s3://b", "credentials": str(secret)}]}}),
        ("secret_file", {"webhooks": [{"url": "http://127.0.0.1/", "secret_file": str(secret)}]}),
    ]:
        file.write_text(json.dumps(plain | change))
        checked = run(PROGRAM, "config", "check", file, check=False)
        assert checked.returncode == CONFIG and f"{key}: {secret}: No such file" in checked.stderr
        run(PROGRAM, "config", "check", "--text-only", file)
    secret.write_text("[work]\naws_access_key_id = a\n")
    file.write_text(
        json.dumps(plain | {"backup": {"targets": [{"url": "s3://b", "credentials": str(secret)}]}})
    )
    assert "[default]" in run(PROGRAM, "config", "check", file, check=False).stderr


def test_a_failing_backup_is_reported(cluster, db, tmp_path):
    (tmp_path / "key").write_text("k" * 32)
    node, target = (
        cluster.leader(),
        Target.in_directory(tmp_path / "backup", key_file=tmp_path / "key"),
    )
    before = [len(one.log()) for one in cluster.nodes]
    with backing_up(cluster.nodes, target):
        back_up(node)
        target.remove()
        (tmp_path / "key").unlink()
        node.sql(db, TABLE)
        assert back_up(node, check=False).returncode
        doctor = cluster.command("doctor", "--config", node.config, check=False)
        assert doctor.returncode and re.search(r"WRONG +backup +file://\S+: ", doctor.stdout)
        assert re.search(r"WRONG +backup.targets: key_file", doctor.stdout)
        assert "the backup fails" in cluster.command("config", "check", node.config).stdout
    for one, known in zip(cluster.nodes, before, strict=True):
        assert "refused a connection" not in one.log()[known:]


def test_an_orderly_restart_logs_no_error(cluster, db):
    """The writers make the other nodes send messages to the one that stops."""
    cluster.create(db, *LOG_SCHEMA)
    before = [len(node.log()) for node in cluster.nodes]
    for node in cluster.nodes:
        others = [other for other in cluster.nodes if other is not node]
        with cluster.writing(db, *others, timeout=20):
            cluster.restart(node)
    for node, known in zip(cluster.nodes, before, strict=True):
        assert " ERROR " not in node.log()[known:]


def test_dev_restarts_its_nodes_one_by_one_after_all_were_killed(cluster):
    for node in cluster.nodes:
        cluster.kill(node)
    for node in cluster.nodes:
        cluster.restart(node)
    cluster.wait_ready()


def test_a_restart_by_dev_ends_if_the_majority_is_lost_meanwhile(cluster):
    first, second, third = cluster.nodes
    cluster.pause(third)
    for node in (first, second):
        cluster.kill(node)
    with cluster.restarting(first) as restart:
        wait_for(lambda: first.ask("/health")[0] == 200, 30, "n1 to answer")
        cluster.kill(third)
        assert restart.wait() == 0
    cluster.has_restarted(first)


def test_asking_for_a_flat_mount_gives_a_warning_and_a_full_mount(tmp_path):
    with taking_down() as clusters:
        cluster = DevCluster(tmp_path / "dev", nodes=1, settings={"files: null": "files: false"})
        cluster.options.append("--flat")
        clusters.append(cluster)
        (node,) = cluster.start().nodes
        assert "--flat has no effect" in cluster.dev_log.read_text()
        node.wait_for_log("mount.files has no effect")
        assert running(node, "mount")["files"] is True
        run("mkdir", node.mount / "directory")
