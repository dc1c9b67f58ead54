"""`app clone` of a command on a `dev` cluster. vm-tests/applications/app_tools.py has projects and services."""

import socket
import sys
import tempfile
import time
import urllib.request

import pytest

from harness import LONG, PROGRAM, run
from harness.backups import Target, backing_up
from harness.processes import TIMEOUT_FACTOR, free_port

USAGE, CANNOT_CREATE, CONFIG = 64, 73, 78
# It has its directory and its port on the command line, as most servers do. Each request is an order.
SHOP = """
import http.server, socketserver, sqlite3, sys
directory, port, version = sys.argv[1:]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        database = sqlite3.connect(directory + "/shop.db", timeout=20, isolation_level=None)
        database.execute("create table if not exists orders(x)")
        count = database.execute("insert into orders values (1)").lastrowid
        database.close()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{version} {count}".encode())
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer(("127.0.0.1", int(port)), Handler).serve_forever()
"""
CONNECT = "import socket, sys; socket.create_connection(('127.0.0.1', int(sys.argv[1])))"
CONNECT_BY_PATH = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"


def order(port):
    with urllib.request.urlopen(
        f"http://127.0.0.1:{port}/", timeout=LONG * TIMEOUT_FACTOR
    ) as answer:
        return answer.read().decode()


class Shop:
    def __init__(self, cluster):
        self.cluster, self.port, self.to = cluster, free_port(), free_port()
        self.mount = cluster.directory / "n1/mount"

    def app(self, verb, *words, check=True):
        where = ["--dir", self.cluster.directory]
        return run(PROGRAM, "app", verb, *where, *words, check=check, deadline=120)

    def command(self, version, port=None):
        return ["--", sys.executable, "-c", SHOP, self.mount / "shop", port or self.to, version]

    def clone(self, name, *words):
        """Returns the port for its clients."""
        port = free_port()
        self.app("clone", "shop", name, "--yes", "--listen", f"127.0.0.1:{port}", *words)
        return port

    def can_connect(self, name, to, script=CONNECT):
        done = self.app("exec", name, "--", sys.executable, "-c", script, to, check=False)
        assert done.returncode == 0 or "ConnectionRefusedError" in done.stderr, done
        return done.returncode == 0


@pytest.fixture(scope="module")
def shop(shared_cluster):
    shop = Shop(shared_cluster)
    ports = ["--listen", f"127.0.0.1:{shop.port}", "--to", shop.to]
    shop.app("add", "shop", "--yes", "--lease", "20s", *ports, *shop.command("v1"))
    return shop


def test_without_a_backup_only_a_stopped_application_is_cloned(shop):
    assert order(shop.port) == "v1 1"
    done = shop.app("clone", "shop", "copy", "--yes", check=False)
    assert (done.returncode, "app stop shop" in done.stderr) == (CONFIG, True)
    shop.app("stop", "shop")
    port = shop.clone("copy")
    shop.app("start", "shop")
    assert [order(port), order(port), order(shop.port)] == ["v1 2", "v1 3", "v1 2"]


def test_a_clone_reaches_nothing_and_stays_a_clone(shop):
    """A clone reaches no port or Unix socket of its machine, and cannot be updated. Cloning overwrites no existing
    name."""
    with socket.create_server(("127.0.0.1", 0)) as mail:
        port = mail.getsockname()[1]
        assert shop.can_connect("shop", port) and not shop.can_connect("copy", port)
    # These sockets are younger than the clone.
    for parent in ("/var/lib", "/tmp", "/run", "/dev"):
        with (
            tempfile.TemporaryDirectory(dir=parent) as folder,
            socket.socket(socket.AF_UNIX) as store,
        ):
            store.bind(f"{folder}/socket")
            store.listen()
            reaching = [
                name
                for name in ("shop", "copy")
                if shop.can_connect(name, f"{folder}/socket", CONNECT_BY_PATH)
            ]
            assert reaching == ["shop"], parent
    own = "import socket as s; a = s.socket(1); a.bind('/tmp/own'); a.listen(); s.socket(1).connect('/tmp/own')"
    shop.app("exec", "copy", "--", sys.executable, "-c", own)
    (shop.mount / "secret").write_text("")
    assert shop.app("exec", "copy", "--", "ls", shop.mount).stdout.split() == ["copy", "shop"]
    for words, code in [
        (["update", "copy", "--yes", *shop.command("v2")], USAGE),
        (["clone", "shop", "copy", "--yes"], CANNOT_CREATE),
        (["clone", "shop", "secret", "--yes"], CANNOT_CREATE),
    ]:
        assert shop.app(*words, check=False).returncode == code
    shop.app("remove", "copy", "--yes")
    assert order(shop.port) == "v1 3"


def test_a_clone_has_the_code_and_the_data_of_a_time_or_another_command(shop, tmp_path):
    with backing_up(shop.cluster.nodes, Target.in_directory(tmp_path / "backup")):
        count = int(order(shop.port).split()[1])
        run(PROGRAM, "backup", "now", "--dir", shop.cluster.directory, deadline=60)
        moment = f"@{time.time():.3f}"
        order(shop.port)
        shop.app("update", "shop", "--yes", *shop.command("v2"))
        assert order(shop.clone("then", "--at", moment)) == f"v1 {count + 1}"

        for words in (["--allow-outbound"], ["--listen", f"127.0.0.1:{shop.port}"]):
            assert shop.app("clone", "shop", "next", "--yes", *words, check=False).returncode
        own = free_port()
        port = shop.clone("next", "--to", own, "--allow-outbound", *shop.command("v3", own))
        assert order(port) == f"v3 {count + 2}" and shop.can_connect("next", shop.to)
        assert order(shop.port) == f"v2 {count + 2}"
