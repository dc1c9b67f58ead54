"""A real S3 server (MinIO), and a proxy in front of it that records requests and injects faults."""

import http.client
import json
import os
import shutil
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness.api import try_request
from harness.backups import Target
from harness.processes import end_process, free_port, run, spawn, wait_for
from harness.programs import ROOT

BUCKET = "backups"
# All access keys have this secret.
SECRET = "secret-of-the-tests"
# What each key may do.
KEYS = {"writer": ["s3:*"], "reader": ["s3:Get*", "s3:List*"]}


def find_minio():
    """Returns the directory in which `tests/scripts/setup.sh s3` has installed MinIO's server and client, or None."""
    path = f"{ROOT / 'target' / 'tools' / 'minio' / 'bin'}:{os.environ['PATH']}"
    server = shutil.which("minio", path=path)
    return Path(server).parent if server else None


class Minio:
    def __init__(self, programs, directory):
        self.programs, self.directory, self.process = programs, directory, None
        self.port = free_port()
        self.environment = {
            "HOME": str(directory),
            "PATH": os.environ["PATH"],
            "MINIO_ROOT_USER": "root",
            "MINIO_ROOT_PASSWORD": SECRET,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MC_HOST_s3": f"http://root:{SECRET}@127.0.0.1:{self.port}",
        }

    def create(self):
        """Starts a new server, with the bucket and the keys."""
        self.start()
        self.client("mb", f"s3/{BUCKET}")
        # For `put`. A request that is signed has only the rights of its key.
        self.client("anonymous", "set", "public", f"s3/{BUCKET}")
        for key, actions in KEYS.items():
            statement = {"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]}
            policy = self.directory / f"{key}.json"
            policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
            self.client("admin", "policy", "create", "s3", key, policy)
            self.client("admin", "user", "add", "s3", key, SECRET)
            self.client("admin", "policy", "attach", "s3", key, "--user", key)
        return self

    def start(self):
        """Returns when the server takes writes."""
        log = self.directory / "log"
        command = ["server", "--address", f"127.0.0.1:{self.port}", self.directory / "data"]
        self.process = spawn(self.programs / "minio", *command, log=log, env=self.environment)

        def serves():
            assert self.process.poll() is None, f"MinIO ended: {log.read_text()}"
            return try_request(self.connection(), "/minio/health/cluster", "GET")[0] == 200

        wait_for(serves, 120, "MinIO to serve")

    def kill(self):
        if self.process:
            self.process.kill()
            end_process(self.process)

    def connection(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=90)

    def client(self, *arguments):
        run(self.programs / "mc", "--quiet", *arguments, env=self.environment, deadline=120)

    def put(self, path, content):
        """Stores an object, without a signature."""
        with closing(self.connection()) as server:
            server.request("PUT", f"/{path}", content)
            return server.getresponse().status < 300

    def target(self, path, port=None, key="writer", secret=SECRET, **files):
        credentials = self.directory / f"credentials-{key}-{secret}"
        text = f"[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n"
        if not credentials.exists():
            credentials.write_text(text)
        url = f"s3://{path}?endpoint=http://127.0.0.1:{port or self.port}"
        return Target(f"{url}&forcePathStyle=true", credentials=credentials, **files)


class Relay(ThreadingHTTPServer):
    """`is_refused(path)` may block. If it returns a number, that is the answer's code; True is 503, and "closed" closes
    the connection. Answers end after `bytes_max`. `missing` is the code for a file that is not there.
    `rewrite(body)` changes an answer, and keeps its length."""

    request_queue_size = 64

    def __init__(self, port, tls=None):
        super().__init__(("127.0.0.1", 0), Forward)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.to_port, self.requests = port, []
        self.is_refused, self.bytes_max = lambda path: False, None
        self.rewrite = lambda body: body
        self.missing, self.puts_without_checksum = 404, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Forward(BaseHTTPRequestHandler):
    def forward(self):
        relay = self.server
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        relay.requests.append((self.command, self.path))
        relay.puts_without_checksum += bool(body) and "content-md5" not in self.headers
        if refusal := relay.is_refused(self.path):
            return (
                None if refusal == "closed" else self.send_error(503 if refusal == 1 else refusal)
            )
        with closing(http.client.HTTPConnection("127.0.0.1", relay.to_port, 60)) as server:
            server.request(self.command, self.path, body or None, dict(self.headers))
            answer = server.getresponse()
            self.send_response_only(relay.missing if answer.status == 404 else answer.status)
            self.send_header("connection", "close")
            for name, value in answer.getheaders():
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            with suppress(ConnectionError):
                self.end_headers()
                self.wfile.write(relay.rewrite(answer.read(relay.bytes_max)))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def log_message(self, *_):
        pass
