"""The firewall of the disk image, as the kernel has loaded it in a network namespace without any network. Nothing is sent."""

import json

from conftest import ROOT, need

from harness import run

RULES = ROOT / "images/debian/etc/nftables.conf"


def loaded_rules():
    """Returns the statements of each rule, by its chain."""
    need("nft", "unshare", root=True)
    listed = run("unshare", "--net", "sh", "-ec", 'nft -f "$0"; nft --json list ruleset', RULES)
    chains = {}
    for rule in (item["rule"] for item in json.loads(listed.stdout)["nftables"] if "rule" in item):
        chains.setdefault(rule["chain"], []).append(rule["expr"])
    return chains


def test_only_root_reaches_the_metadata_service_of_a_cloud():
    chains = loaded_rules()
    jump = {"jump": {"target": "metadata"}}
    is_not_root = {"match": {"op": "!=", "left": {"meta": {"key": "skuid"}}, "right": 0}}
    assert chains["output"] == [[is_not_root, jump]]
    # It comes before the rules that let containers out.
    assert chains["forward"][0] == [jump]
    refused = set()
    for addresses, port, verdict in chains["metadata"]:
        assert (port["match"]["op"], port["match"]["right"], *verdict) == ("!=", 53, "reject")
        refused |= set(addresses["match"]["right"]["set"])
    assert {"169.254.169.254", "fd00:ec2::254"} <= refused
