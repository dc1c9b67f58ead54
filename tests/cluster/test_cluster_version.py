"""The leader raises the cluster's version. test_rolling_upgrade.py does that from the release before."""

import json

from harness import LONG, DevCluster, wait_for
from harness.fixtures import taking_down


def test_the_version_waits_for_every_member_and_its_files(tmp_path):
    """Rules 150 and 153. A file that cannot be read keeps this new cluster at the version before."""

    def approvals(name):
        return tmp_path / "dev" / name / "data" / "approvals.json"

    def wait_until_it_waits_for(words):
        def reasons():
            return str(cluster.leader().by_socket("/cluster")[1]["unfinished_upgrade"])

        wait_for(lambda: words in reasons(), LONG, words)
        assert cluster.leader().by_socket("/cluster")[1]["cluster_version"] == 4

    with taking_down() as clusters:
        clusters.append(cluster := DevCluster(tmp_path / "dev"))
        cluster.set_up()
        approvals("n3").parent.mkdir(exist_ok=True)
        approvals("n3").write_text("{")
        n1, _, n3 = cluster.start().nodes
        if n3.is_primary():
            cluster.command("switchover", "--to", "n1", "--config", n1.config)
        wait_until_it_waits_for("too few members have told")
        refused = cluster.command(
            "config", "set", "backup.keep", "9d", "--config", n1.config, check=False
        )
        assert refused.returncode and "finish the upgrade" in refused.stderr
        assert (n1.data / "mount-files").read_text() == "true", "the release before needs it"

        cluster.kill(n3)
        wait_until_it_waits_for("n3 does not answer")
        only_here = {"shop": {"revision": 3, "definition": None}}
        approvals("n3").write_text(json.dumps(only_here))
        cluster.restart(n3)
        wait_for(lambda: n1.by_socket("/cluster")[1]["cluster_version"] == 5, LONG, "the version")

        # From now on the file is only a copy, and a request that does not follow the present revision is refused.
        approvals("n1").write_text(json.dumps({"other": {"revision": 1, "definition": "ab"}}))
        late = {"name": "shop", "approval": {"revision": 3, "definition": "ab"}}
        approvals("n1").with_name("approval-request-1").write_text(json.dumps(late))
        assert n1.by_socket("/approvals") == (200, only_here)
        assert json.loads(approvals("n1").read_text()) == only_here
