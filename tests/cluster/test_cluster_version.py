"""The version of a new cluster. test_rolling_upgrade.py and tests/released raise that of an earlier release's."""

import json

from harness import LONG, DevCluster, wait_for
from harness.fixtures import taking_down


def test_a_new_cluster_has_the_newest_version_whatever_the_files_of_its_members_say(tmp_path):
    with taking_down() as clusters:
        clusters.append(cluster := DevCluster(tmp_path / "dev"))
        cluster.set_up()
        for name, text in {"n2": '{"old": {"revision": 1, "definition": "ab"}}', "n3": "{"}.items():
            (tmp_path / "dev" / name / "data").mkdir(exist_ok=True)
            (tmp_path / "dev" / name / "data/approvals.json").write_text(text)
        n1, n2, _ = cluster.start().nodes
        wait_for(lambda: not n1.by_socket("/cluster")[1]["unfinished_upgrade"], LONG, "the version")
        assert n2.by_socket("/approvals") == (200, {})
        assert json.loads((n2.data / "approvals.json").read_text()) == {}
