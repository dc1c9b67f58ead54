# machines: n1 n2 n3
# engines: embedded
# wants: docker
# The commonest home server: nginx in front of two projects, one of which has PostgreSQL. They share an external network.
USR = "/usr:/usr:ro"
EDGE = "networks: {edge: {external: true}}"
PROXY = f"""
services:
  nginx:
    image: plain:1
    command: nginx -c /etc/nginx/nginx.conf -e stderr
    restart: unless-stopped
    ports: ["80:80"]
    networks: [edge]
    volumes: [{USR}, ./conf:/etc/nginx:ro, ./acme.json:/acme.json]
{EDGE}
"""
NGINX = r"""
daemon off; user app; pid /tmp/pid; events {}
http {
  access_log off; resolver 127.0.0.11 valid=1s;
  client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
  server { location ~ ^/(wiki|shop) { proxy_pass http://$1:8080; } }
}
"""
WIKI = f"""
services:
  wiki:
    image: wiki:latest
    restart: always
    environment: ["PASSWORD=${{PASSWORD:-admin}}"]
    networks: [edge]
    ulimits: {{core: 0}}
    depends_on: {{dump: {{condition: service_started, required: false}}}}
    volumes: [{USR}, data:/data]
  dump:
    image: plain:1
    profiles: [tools]
    command: sqlite3 /data/counts.db "select count(*) from counts"
    volumes: [{USR}, data:/data]
volumes:
  data:
{EDGE}
"""
SHOP = f"""
services:
  shop:
    build: source
    restart: always
    networks: [edge, default]
    depends_on: [db]
    volumes: [{USR}]
  db:
    image: plain:1
    user: "1000"
    restart: always
    command:
      - sh
      - -ec
      - |
        test -e /db/PG_VERSION || {{ initdb --no-sync --auth=trust -D /db; echo "host all all all trust" >> /db/pg_hba.conf; }}
        exec postgres -D /db -h "*" -k /tmp
    stop_signal: SIGINT
    volumes: [{USR}, ./db:/db]
{EDGE}
"""
# It answers like the counter, but counts in PostgreSQL.
SHOP_SERVER = """
import http.server, os, signal, subprocess
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
SQL = "create table if not exists t(n serial); insert into t default values; select count(*) from t"
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        number = subprocess.check_output(["psql", "-qAt", "-hdb", "-Uapp", "postgres", "-c", SQL], text=True).strip()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{number} {open('/usr/local/share/machine').read().strip()} - first".encode())
http.server.socketserver.TCPServer(("", 8080), Handler).serve_forever()
"""
DOCKERFILE = 'FROM plain:1\nCOPY server.py /\nCMD ["python3", "/server.py"]'
PATH = "ENV PATH=/usr/lib/postgresql/17/bin:/usr/bin:/usr/sbin"
IN_WIKI = "cd /srv/wiki; docker compose --env-file production.env"
BY_VOLUME = f"docker run --rm -v {USR} -v wiki_data:/data plain:1 ls -lR /data"
NAMES = ("proxy", "shop", "wiki")
numbers = {"wiki": 0, "shop": 0}


def make_wiki(node, version, name="wiki:latest", program="/usr/local/share/counter.py"):
    make_image(node, name, f'CMD ["python3", "{program}", "/data"]', PATH, f"ENV VERSION={version}")


def asked(name, other_than="none"):
    """Returns the machine and the version that answer through the proxy. The count has to go on, so no row was lost."""
    number, machine, _, version = count(n3, f"{ADDRESS}/{name}", other_than)
    t.assertGreater(number, numbers[name])
    numbers[name] = number
    return machine, version


def together(standbys=2, asking=n3):
    (holder,) = {until_running(asking, name, standbys) for name in NAMES}
    return holder


def identity(node):
    return node.succeed("docker exec wiki-wiki-1 sh -c 'uname -n; echo $PASSWORD'")


set_up(n1, n2, n3)
serve(n2, n3)
for node in (n1, n2):
    make_image(node, "plain:1", PATH, prepare="echo app:x:1000: > etc/group")
make_wiki(n1, 1)
n1.succeed("docker tag wiki:latest wiki:first")
for path, text in {
    "proxy/compose.yaml": PROXY,
    "proxy/conf/nginx.conf": NGINX,
    "proxy/acme.json": "first",
    "wiki/compose.yaml": WIKI,
    "wiki/production.env": "PASSWORD=secret",
    "shop/compose.yaml": SHOP,
    "shop/source/server.py": SHOP_SERVER,
    "shop/source/Dockerfile": DOCKERFILE,
}.items():
    put(n1, f"/srv/{path}", text)
n1.succeed("docker network create edge", "install -d -m 700 -o 1000 -g 1000 /srv/shop/db")
n1.succeed(f"{IN_WIKI} up --detach 2>&1")
for name in ("proxy", "shop"):
    n1.succeed(f"cd /srv/{name}; docker compose up --detach 2>&1")
for name in numbers:
    numbers[name] = count(n3, f"n1/{name}")[0]
before = identity(n1)

with subtest("they are added as they run"):
    add = "litefs-py app add {0} --compose /srv/{0} --lease 10s --yes"
    told = said(n1, add.format("proxy") + f" --address {ADDRESS}")
    t.assertRegex(told, r"acme.json \(5 B in 1 file to copy\)\nFrozen.*\n  /srv/proxy/conf\n")
    t.assertIn("the network edge, which is created where it is missing", told)
    t.assertIn("the container wiki-wiki-1 is in its network edge", told)
    told = said(n1, add.format("wiki") + " --with proxy")
    t.assertIn("the variables in /srv/wiki/production.env", told)
    told = said(n1, add.format("shop"))
    t.assertIn("proxy (they share the network edge)", told)
    t.assertIn("belongs to a database server", told)
    t.assertEqual((together(), identity(n1)), (n1, before))
    t.assertEqual([asked("wiki"), asked("shop")], [("n1", "1"), ("n1", "first")])

with subtest("backups get the live data, or fail"):
    t.assertEqual(int(n1.succeed(f"{IN_WIKI} run --rm -T dump 2>/dev/null")), numbers["wiki"])
    n1.succeed("touch /litefs/wiki/volumes/data/today", f"{BY_VOLUME} | grep today")
    n1.succeed("tar -c /var/lib/docker/volumes/wiki_data 2>/dev/null | tar -t | grep today")
    n1.execute("docker volume prune --all --force; docker volume rm wiki_data 2>&1")
    n1.succeed("test -e /litefs/wiki/volumes/data/today")
    t.assertIn("does-not-run-the-application", n2.fail(f"{BY_VOLUME} 2>&1"))
    is_covered(n2, "/srv/shop/db")
    n2.fail("cat /srv/proxy/acme.json 2>&1")
    n1.succeed("docker exec proxy-nginx-1 sh -c 'echo renewed > /acme.json'")

with subtest("the test of one moves all"):
    said(n3, "litefs-py app test proxy", timeout=240)
    t.assertEqual(together(), n1)
    retry(lambda _: all(len(application(n3, name).get("proven_on", [])) == 3 for name in NAMES), 10)

with subtest("an update builds, on a machine that never had the project"):
    n2.succeed("sed -i s/first/second/ /srv/shop/source/server.py")
    said(n2, "litefs-py app update shop --yes")
    t.assertEqual(asked("shop"), (together().name, "second"))
    n1.wait_until_succeeds("grep second /srv/shop/source/server.py", timeout=30)

with subtest("the usual upgrade becomes the cluster's version, and an older one is refused"):
    holder = together()
    revision = application(n3, "wiki")["version"]
    make_wiki(holder, 2)
    holder.succeed(f"{IN_WIKI} up --detach 2>&1")
    t.assertEqual(asked("wiki"), (holder.name, "2"))
    retry(lambda _: application(n3, "wiki")["version"] != revision, 60)
    holder.wait_until_fails("systemctl is-active litefs-py-update-wiki", timeout=60)
    n1.succeed("litefs-py app move wiki --to n1", timeout=70)
    t.assertEqual(together(), n1)
    n1.execute(f"docker tag wiki:first wiki:latest; {IN_WIKI} up --detach 2>&1")
    until_listed(n3, "somebody has tried to start an older image of wiki")
    t.assertEqual((together(), asked("wiki")), (n1, ("n1", "2")))
    refused(n1, "litefs-py app update wiki --yes", "is older than")

with subtest("the proxy does not reach an update that fails, so the data go back"):
    # It destroys the data, and serves for some seconds without passing its check.
    serving = "python3 /usr/local/share/counter.py /data"
    failing = f"import os\nos.system('rm /data/counts.db*; timeout 3 {serving}')\nexit(1)"
    put(n1, "/usr/local/share/migrate.py", failing)
    make_wiki(n1, 3, program="/usr/local/share/migrate.py")
    check = "healthcheck: {test: [CMD, ls, /ready], interval: 1s, start_period: 60s}"
    put(n1, "/srv/wiki/compose.yaml", WIKI.replace("wiki:latest", f"wiki:latest\n    {check}"))
    keep_counting(n3, "wiki", f"{ADDRESS}/wiki")
    code, told = n1.execute("litefs-py app update wiki --yes 2>&1", timeout=240)
    t.assertEqual(code, 69, told)
    t.assertRegex(told, "(?s)equal those at the stop.*taken back: .*wiki")
    t.assertEqual(versions_counted(n3, "wiki", f"{ADDRESS}/wiki"), {"2"})
    n3.succeed("systemctl stop counting-wiki")
    t.assertEqual(asked("wiki"), (together().name, "2"))

with subtest("they lose their machine"):
    holder = together()
    holder.crash()
    survivor = n3 if holder is not n3 else n2
    count(survivor, f"{ADDRESS}/wiki", holder.name)
    holder.start()
    holder = together(asking=survivor)
    t.assertEqual([asked("wiki"), asked("shop")], [(holder.name, "2"), (holder.name, "second")])
    t.assertEqual(identity(holder), before)
    holder.succeed("grep renewed /srv/proxy/acme.json")

with subtest("they are handed back"):
    for name in NAMES:
        start = said(n2, f"litefs-py app remove {name} --copy-to /root/{name} --yes")
        n2.succeed(f"({start.splitlines()[-1]}) 2>&1")
    for name, number in numbers.items():
        t.assertGreater(count(n3, f"n2/{name}")[0], number)
    t.assertEqual(identity(n2), before)
    n2.succeed("grep renewed /root/proxy/acme.json")
    n1.wait_until_succeeds("grep first /srv/proxy/acme.json", timeout=30)
