# machines: n1 n2 n3
# engines: embedded
# wants: docker gitea
# Gitea under s6, with Redis beside it, goes from one machine to three, survives a power cut, and comes back.
PROJECT = """
services:
  gitea:
    image: gitea:1
    restart: always
    environment: {HOME: /data, USER: app, GITEA_WORK_DIR: /data}
    ports: ["3000:3000"]
    volumes: ["/usr:/usr:ro", "./gitea:/data"]
    depends_on: [redis]
  redis:
    image: plain:1
    command: redis-server --dir /data --protected-mode no
    restart: always
    volumes: ["/usr:/usr:ro", "redis:/data"]
volumes:
  redis:
"""
CONFIG = """
RUN_USER = app
[server]
HTTP_PORT = 3000
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
PATH = /data/gitea.db
[cache]
ADAPTER = redis
HOST = redis://redis:6379/0
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
"""
GITEA = "/gitea --config /data/app.ini"
LOGIN = "--user ada:a-long-password"


def ask(client, host, path, body=None):
    data = f"--json {shlex.quote(json.dumps(body))}" if body else ""
    return json.loads(client.succeed(f"curl -sf {LOGIN} {data} http://{host}:3000/api/v1{path}"))


def until_healthy(client, host):
    """A connection that was begun during the failover would wait for TCP to send its SYN again."""
    client.wait_until_succeeds(
        f"curl -sf --connect-timeout 0.2 -m 5 http://{host}:3000/api/healthz", timeout=120
    )


def add_repository(client, host, name):
    ask(client, host, "/user/repos", {"name": name, "auto_init": True})


def repositories(client, host):
    names = sorted(each["name"] for each in ask(client, host, "/user/repos"))
    for name in names:
        client.succeed(
            f"cd $(mktemp -d); git clone -q http://{host}:3000/ada/{name}; test -e */README.md"
        )
    return names


set_up(n1, n2, n3)
serve(n2, n3)
make_s6_image(n1, "gitea:1", f"{GITEA} web", "cp /usr/bin/gitea .")
make_image(n1, "plain:1", "ENV PATH=/usr/bin")
put(n1, "/root/forge/compose.yaml", PROJECT)
put(n1, "/root/forge/gitea/app.ini", CONFIG)
n1.succeed("cd /root/forge; chown -R 1000:1000 gitea; docker compose up --detach 2>&1")
until_healthy(n3, "n1")
n1.succeed(
    f"docker exec --user 1000 forge-gitea-1 {GITEA} admin user create --username ada --admin "
    "--password a-long-password --email ada@example.org --must-change-password=false"
)
add_repository(n3, "n1", "before")
n1.succeed("cd /root/forge; docker compose stop 2>&1")


def start_plainly():
    n1.succeed("cd /root/forge; docker compose up --detach 2>&1")
    until_healthy(n3, "n1")


n1.log(f"a plain start takes {seconds_of(start_plainly):.1f} s")

with subtest("it is added"):
    said(
        n1,
        f"cd /root/forge; litefs-py app add forge --compose compose.yaml --address {ADDRESS} --yes",
    )
    t.assertEqual(until_running(n3, "forge", standbys=2), n1)
    add_repository(n3, ADDRESS, "replicated")
    said(n3, "litefs-py app test forge", timeout=300)

with subtest("its machine loses its power"):
    n1.crash()
    n1.log(f"it answers again after {seconds_of(lambda: until_healthy(n3, ADDRESS)):.1f} s")
    t.assertEqual(repositories(n3, ADDRESS), ["before", "replicated"])
    client = n2 if until_running(n3, "forge", standbys=1) is n3 else n3
    add_repository(client, ADDRESS, "without-n1")
    logged = f"litefs-py app logs forge 2>&1 | grep 'POST /api.* for {address(client)}:'"
    n3.wait_until_succeeds(logged, timeout=30)
    n1.start()
    until_running(n3, "forge", standbys=2)
    t.assertNotIn("not protected", n3.succeed("litefs-py app list"))

with subtest("it comes back"):
    start = said(n1, "litefs-py app remove forge --copy-to /root/back --yes").splitlines()[-1]
    n1.succeed("systemctl stop litefs-py", f"({start}) 2>&1")
    until_healthy(n3, "n1")
    t.assertEqual(repositories(n3, "n1"), ["before", "replicated", "without-n1"])
