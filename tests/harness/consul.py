"""A fake Consul with the calls that LiteFS uses. Tests can override its responses."""

import base64
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Consul:
    """Answers as Consul does, unless `answer` is set: a function of (method, path, query, body) that
    returns (status, text), or None for the usual answer. `asked` has every request."""

    def __init__(self):
        self.asked, self.values, self.sessions = [], {}, set()
        self.answer, self.holder, self.lock = None, None, threading.Lock()
        consul = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def handle_any(self):
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                path, _, query = self.path.partition("?")
                consul.asked.append((time.monotonic(), self.command, self.path, body))
                told = consul.answer and consul.answer(self.command, path, query, body)
                status, text = told or consul.usual(self.command, path, query, body)
                payload = text.encode()
                try:
                    self.send_response(status)
                    self.send_header("Content-Length", str(len(payload)))
                    self.end_headers()
                    self.wfile.write(payload)
                except OSError:
                    pass

            do_GET = do_PUT = handle_any

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.daemon_threads = True
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    @property
    def url(self):
        return f"http://x:token@127.0.0.1:{self.server.server_address[1]}"

    def usual(self, method, path, query, body):
        with self.lock:
            if path.startswith("/v1/session/create"):
                session = f"s{len(self.asked)}"
                self.sessions.add(session)
                return 200, json.dumps({"ID": session})
            if path.startswith("/v1/session/renew/"):
                known = path.rsplit("/", 1)[1] in self.sessions
                return (200, "[{}]") if known else (404, "")
            if path.startswith("/v1/session/destroy/"):
                self.sessions.discard(path.rsplit("/", 1)[1])
                return 200, "true"
            key = path.removeprefix("/v1/kv/")
            if method == "GET":
                if key not in self.values:
                    return 404, ""
                return 200, json.dumps([{"Value": base64.b64encode(self.values[key]).decode()}])
            if query.startswith("acquire="):
                session = query.removeprefix("acquire=").partition("&")[0]
                if self.holder not in (None, session):
                    return 200, "false"
                self.holder, self.values[key] = session, body
                return 200, "true"
            if query.startswith("release="):
                if self.holder == query.removeprefix("release=").partition("&")[0]:
                    self.holder = None
                    self.values.pop(key, None)
                    return 200, "true"
                return 200, "false"
            self.values[key] = body
            return 200, "true"

    def close(self):
        self.server.shutdown()
        self.server.server_close()
