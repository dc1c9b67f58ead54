# machines: n1 n2 n3
# engines: embedded
# wants: modules nixpkgs
# The template forms its cluster from a seed. Its Vaultwarden behind Caddy, and Forgejo and Grafana, survive a power cut.
CLUSTER = """
cluster: home
machines:
  - {name: n1, address: 192.168.1.1}
  - {name: n2, address: 192.168.1.2}
  - {name: n3, address: 192.168.1.3}
backup: {url: "file:///var/backup"}
"""
ROOT = "/litefs/vaultwarden/host/var/lib/caddy/.local/share/caddy/pki/authorities/local/root.crt"
VAULT = "https://vault.home.arpa"
CURL = "curl -sSf -m 10"
CLIENT = f"{CURL} --cacert /root/root.crt -b /root/cookies -c /root/cookies"
FOLDERS = "http://admin:admin@127.0.0.1:3001/api/folders"
FORGEJO = "http://127.0.0.1:3000/api/healthz"
FORGEJO_KEY = "sha256sum /litefs/forgejo/custom/conf/secret_key"

start_all()
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=300)

with subtest("the machines wait for their seed, and form the cluster from it"):
    n1.succeed(f"echo {shlex.quote(CLUSTER)} > cluster.yml", "litefs-py seed cluster.yml")
    n1.succeed("cp seed/litefs-py.seed /tmp/shared/seed")
    for node in machines:
        node.fail("systemctl is-failed litefs-py-seed")
        node.succeed("(umask 077 && cat /tmp/shared/seed > /etc/litefs-py/seed)")
    for node in machines:
        ready(node, timeout=180)
    n3.wait_until_succeeds(
        "litefs-py app list | grep -cE 'running +n1 +n[23]' | grep -x 3", timeout=300
    )

with subtest("each service stores something"):
    n3.wait_until_succeeds(f"cp {ROOT} /root/root.crt && {CLIENT} {VAULT}/alive", timeout=120)
    n3.succeed(
        f"{CLIENT} -d token=token {VAULT}/admin",
        f"""{CLIENT} --json '{{"email": "ada@example.org"}}' {VAULT}/admin/invite""",
    )
    n1.wait_until_succeeds(f"""{CURL} --json '{{"title": "kept"}}' {FOLDERS}""", timeout=180)
    n1.wait_until_succeeds(f"{CURL} {FORGEJO}", timeout=180)
    key = n1.succeed(FORGEJO_KEY)
    n3.succeed("litefs-py backup now", timeout=120)

with subtest("their machine loses its power"):
    n1.crash()
    # The old certificate authority and the old session are still valid.
    n3.wait_until_succeeds(f"{CLIENT} {VAULT}/admin/users | grep ada@example.org", timeout=180)
    for check in (f"{CURL} {FOLDERS} | grep kept", f"{CURL} {FORGEJO}"):
        retry(lambda _last: any(node.execute(check)[0] == 0 for node in (n2, n3)), 180)
    t.assertEqual(n3.succeed(FORGEJO_KEY), key)
