"""A real S3 server, SeaweedFS, and a relay before it that counts requests and brings faults."""

import http.client
import json
import os
import shutil
import socket
import subprocess
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from harness.backups import Target
from harness.processes import end_process, free_port, run, spawn, wait_until
from harness.programs import ROOT

# What each key may do. The secret of all is "secret".
KEYS = {"writer": ["Read", "Write", "List"], "reader": ["Read", "List"]}


def find_seaweedfs():
    """On PATH, or from conda-forge; None if it cannot be had."""
    place = ROOT / "target" / "seaweedfs"
    path = f"{os.environ['PATH']}:{place / 'bin'}"
    if not shutil.which("weed", path=path) and shutil.which("micromamba"):
        create = ["micromamba", "create", "-y", "-p", place, "-c", "conda-forge", "seaweedfs=4.09"]
        run(*create, check=False, deadline=300)
    return shutil.which("weed", path=path)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class DoesNotServe(Exception):
    """A fault of the S3 server, not of litefs-py."""


class Seaweedfs:
    def __init__(self, program, folder):
        self.program, self.folder, self.process = program, folder, None
        identities = [
            {
                "name": key,
                "credentials": [{"accessKey": key, "secretKey": "secret"}],
                "actions": may,
            }
            for key, may in KEYS.items()
        ]
        (folder / "identities.json").write_text(json.dumps({"identities": identities}))
        ports = set()
        while len(ports) < 4:
            # Each part also listens 10,000 above its port.
            if (port := free_port()) < 22_000 and not is_listening(port + 10_000):
                ports.add(port)
        self.ports = dict(zip(["master", "volume", "filer", "s3"], ports, strict=True))

    def start(self):
        """Raises `DoesNotServe`. Now and then SeaweedFS 4.09 starts and takes no writes: it gets three tries."""
        for _ in range(3):
            self.spawn()
            if wait_until(lambda: is_listening(self.ports["s3"]), 40):
                self.shell("s3.bucket.create -name backups")
                if wait_until(lambda: self.put("backups/ready", bytes(5000)), 30, pause=0.2):
                    return self
            self.kill()
        last = (self.folder / "log").read_text(errors="replace").splitlines()[-1]
        raise DoesNotServe(f"SeaweedFS takes no writes: {last}")

    def spawn(self):
        self.process = spawn(
            *(self.program, "server", f"-dir={self.folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-filer", "-s3", "-s3.port.iceberg=0", f"-s3.config={self.folder}/identities.json"),
            *("-master.telemetry=false", "-volume.max=100", "-volume.minFreeSpace=0"),
            # It then leads at once, and holds no election (`isSingleMasterMode`, weed/command/master.go).
            "-master.peers=none",
            *(f"-{part}.port={port}" for part, port in self.ports.items()),
            log=self.folder / "log",
            env={"TMPDIR": str(self.folder)},
            cwd=self.folder,
        )

    def kill(self):
        self.process.kill()
        end_process(self.process)

    def shell(self, *lines):
        addresses = [f"-{part}=127.0.0.1:{self.ports[part]}" for part in ("master", "filer")]
        command, text = [self.program, "shell", *addresses], "\n".join(lines) + "\n"
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=90)
        return done.stdout + done.stderr

    def put(self, path, content):
        """By the filer, which wants no signature."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports["filer"], 90)) as filer:
            filer.request("PUT", f"/buckets/{path}", content)
            return filer.getresponse().status < 300

    def target(self, path, port=None, key="writer", secret="secret", **files):
        credentials = self.folder / f"credentials-{key}-{secret}"
        text = f"[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n"
        if not credentials.exists():
            credentials.write_text(text)
        url = f"s3://{path}?endpoint=http://127.0.0.1:{port or self.ports['s3']}"
        return Target(f"{url}&forcePathStyle=true", credentials=credentials, **files)


class Relay(ThreadingHTTPServer):
    """`is_refused(path)` may block, and says whether the answer is 503. Answers end after `bytes_max`."""

    request_queue_size = 64

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), Forward)
        self.to_port, self.requests = port, []
        self.is_refused, self.bytes_max = lambda path: False, None
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Forward(BaseHTTPRequestHandler):
    def forward(self):
        relay = self.server
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        relay.requests.append((self.command, self.path))
        if relay.is_refused(self.path):
            return self.send_error(503)
        with closing(http.client.HTTPConnection("127.0.0.1", relay.to_port, 60)) as server:
            server.request(self.command, self.path, body or None, dict(self.headers))
            answer = server.getresponse()
            self.send_response_only(answer.status)
            self.send_header("connection", "close")
            for name, value in answer.getheaders():
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            with suppress(ConnectionError):
                self.end_headers()
                self.wfile.write(answer.read(relay.bytes_max))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def log_message(self, *_):
        pass
