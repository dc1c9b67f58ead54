# machines: n1
# engines: embedded
# wants: docker
# A one-shot service applies the files of a bound folder, and the images never change. There is no backup.
USR = "/usr:/usr:ro"
PROJECT = f"""
services:
  migrate:
    image: plain:1
    command: [sh, -ec, 'cat /migrations/* | sqlite3 -bail /data/orders.db']
    volumes: [{USR}, ./data:/data, "./migrations:/migrations:ro"]
  web:
    image: plain:1
    command: python3 /usr/local/share/counter.py /data
    restart: unless-stopped
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    ports: ["8080:8080"]
    volumes: [{USR}, ./data:/data]
"""
ORDERS = "CREATE TABLE IF NOT EXISTS orders(id UNIQUE); INSERT OR IGNORE INTO orders VALUES (1);"


def query(statement, directory="shop"):
    return n1.succeed(f"sqlite3 /litefs/{directory}/project/data/orders.db '{statement}'").split()


set_up(n1)
make_image(n1, "plain:1", "ENV PATH=/usr/bin")
put(n1, "/srv/shop/compose.yaml", PROJECT)
put(n1, "/srv/shop/migrations/1.sql", ORDERS)
n1.succeed("cd /srv/shop; docker compose up --detach 2>&1")
count(n1, "n1:8080")
said(n1, "litefs-py app add shop --compose /srv/shop --lease 10s --yes")
query("INSERT INTO orders VALUES (2), (3)")

with subtest("a new file is deployed"):
    put(n1, "/srv/shop/migrations/2.sql", "CREATE TABLE IF NOT EXISTS notes(text);")
    said(n1, "litefs-py app update shop --yes", timeout=240)
    t.assertEqual(query("SELECT count(*) FROM notes"), ["0"])

with subtest("a file that destroys the orders and fails is taken back at once"):
    put(n1, "/srv/shop/migrations/3.sql", "DELETE FROM orders; SELECT * FROM misspelt;")
    code, told = n1.execute("litefs-py app update shop --start-timeout 1h --yes 2>&1", timeout=240)
    t.assertEqual(code, 69, told)
    count(n1, "n1:8080")
    t.assertEqual(query("SELECT id FROM orders"), ["1", "2", "3"])
    t.assertEqual(query("SELECT id FROM orders", "shop.failed-1"), [])

with subtest(
    "a release that has had an answer from outside may have got work, so nothing goes back"
):
    n1.succeed("systemd-run python3 -m http.server --directory /usr/local/share 9000 2>&1")
    n1.wait_until_succeeds("curl -sf n1:9000/machine", timeout=30)
    fetching = "curl -sf -o /data/job 192.168.1.1:9000/machine; cat /migrations"
    put(n1, "/srv/shop/compose.yaml", PROJECT.replace("cat /migrations", fetching))
    code, told = n1.execute("litefs-py app update shop --yes 2>&1", timeout=240)
    t.assertEqual(code, 79, told)
    t.assertIn("nothing was taken back", told)
    n1.succeed("test -e /litefs/shop/project/data/job")

with subtest("without a known port, the plan promises nothing"):
    put(n1, "/srv/shop/compose.yaml", PROJECT.replace('ports: ["8080:8080"]', ""))
    plan = n1.fail("litefs-py app update shop --force 2>&1")
    t.assertIn("cannot be made to wait for its first check, because no port of it is known", plan)
