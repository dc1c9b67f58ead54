# machines: n1 n2 n3
# engines: embedded
# wants: modules
# What the NixOS module makes of `seedFile` (module_seed.nix): the machines wait for the secret without failing, and then
# form their cluster and start its application. vm-tests/run has the same units on Debian.
CLUSTER = """
cluster: home
machines:
  - {name: n1, address: 192.168.1.1}
  - {name: n2, address: 192.168.1.2}
  - {name: n3, address: 192.168.1.3}
applications:
  idle: {command: [sleep, infinity]}
"""

start_all()
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=120)

with subtest("no unit fails or waits for a restart while the seed is missing"):
    for node in machines:
        node.succeed("systemctl start litefs-py-seed litefs-py-upgrade")
        node.fail("systemctl list-units --all 'litefs-py*' | grep -E 'failed|auto-restart'")

with subtest("the seed arrives in a new directory behind a link, as secret managers deliver it"):
    n1.succeed(f"echo {shlex.quote(CLUSTER)} > /root/cluster.yml")
    n1.succeed("litefs-py seed /root/cluster.yml --output /root/seed")
    seed = shlex.quote(n1.succeed("cat /root/seed/litefs-py.seed"))
    for node in machines:
        node.succeed(
            f"(umask 077 && mkdir /run/secrets.1 && echo {seed} > /run/secrets.1/litefs-py.seed)",
            "ln -s secrets.1 /run/secrets",
        )
    for node in machines:
        ready(node, timeout=180)

with subtest("its application runs, and has two standbys"):
    n3.wait_until_succeeds("litefs-py app list | grep -E 'idle +running +n. +n., ?n.'", timeout=120)
    for node in machines:
        node.wait_until_succeeds(
            "systemctl show -P StatusText litefs-py-seed | grep ^done", timeout=60
        )
