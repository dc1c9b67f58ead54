"""Gitea, PocketBase and Wagtail, and what their users do with them.

Each is installed once into a template of its data directory, which is then copied. All use WAL mode and
`synchronous=FULL`, so that a commit survives a power cut in the plain directory too.
"""

import itertools
import json
import os
import re
import secrets
import shutil
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from common import Skipped

from harness import LONG, ROOT, run

TOOLS = ROOT / "target" / "tools"
USER, EMAIL, PASSWORD = "admin", "admin@example.org", "a-password-of-the-benchmark"
INSTALL_SECONDS = 300

# Calling an action prepares it, and returns the part that is timed.
Action = Callable[[], Callable[[], object]]


def tool(path: str) -> Path:
    """Finds what setup.sh has installed, or else a program of that name on PATH."""
    if not (found := shutil.which(TOOLS / path) or shutil.which(Path(path).name)):
        raise Skipped(f"there is no {TOOLS / path}; run tests/scripts/setup.sh real")
    return Path(found)


class Client:
    """One user, with a connection that stays open and a directory of their own."""

    def __init__(self, port: int, directory: Path) -> None:
        self.port, self.directory = port, directory
        self.connection = HTTPConnection("127.0.0.1", port, timeout=LONG)
        self.headers: dict[str, str] = {}
        self.cookies: dict[str, str] = {}
        directory.mkdir()

    def ask(self, path: str, body: bytes | None = None, kind: str = "", code: int = 200) -> str:
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        headers = self.headers | {"Cookie": cookies} | ({"Content-Type": kind} if kind else {})
        self.connection.request("GET" if body is None else "POST", path, body, headers)
        answer = self.connection.getresponse()
        text = answer.read().decode()
        assert answer.status == code, f"{path}: {answer.status} {text[:500]}"
        for cookie in answer.headers.get_all("Set-Cookie", []):
            name, _, value = cookie.partition(";")[0].partition("=")
            self.cookies[name] = value
        return text

    def post(self, path: str, code: int = 200, **fields: object) -> dict:
        return json.loads(self.ask(path, json.dumps(fields).encode(), "application/json", code))

    def page(self, path: str, text: str) -> Action:
        def read() -> None:
            assert text in self.ask(path), f"{path} lacks {text!r}"

        return lambda: read


class Gitea:
    name = "Gitea"
    CONFIG = """I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
WORK_PATH = {data}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
SQLITE_TIMEOUT = 30000
; Gitea has no setting for `synchronous`, and appends this value to the driver's options.
SQLITE_JOURNAL_MODE = WAL&_sync=FULL
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[actions]
ENABLED = false
"""

    def __init__(self, directory: Path) -> None:
        self.directory, self.program = directory, tool("gitea/bin/gitea")
        gitea = self.command(directory / "data", 1)[:-1]
        user = ["--username", USER, "--password", PASSWORD, "--email", EMAIL]
        run(*gitea, "migrate", deadline=INSTALL_SECONDS)
        options = ["--admin", "--access-token", "--must-change-password=false"]
        created = run(*gitea, "admin", "user", "create", *user, *options)
        self.token = re.search(r"\b[0-9a-f]{40}\b", created.stdout)[0]

    def command(self, data: Path, port: int) -> list[object]:
        config = self.directory / f"{port}.ini"
        config.write_text(self.CONFIG.format(data=data, port=port))
        environment = [f"GITEA_WORK_DIR={data}", f"GITEA_CUSTOM={data}/custom", f"HOME={data}"]
        return ["env", "USER=root", *environment, self.program, "--config", config, "web"]

    def actions(self, client: Client) -> dict[str, Action]:
        url = f"http://{USER}:{self.token}@127.0.0.1:{client.port}/{USER}/notes.git"
        work, numbers = client.directory / "work", itertools.count()
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}

        def git(*words: object, cwd: Path = work) -> None:
            author = ["-c", f"user.name={USER}", "-c", f"user.email={EMAIL}"]
            run("git", *author, *words, cwd=cwd, env=environment)

        def api(path: str, **fields: object) -> None:
            client.post(f"/api/v1{path}?token={self.token}", 201, **fields)

        def new_issue() -> None:
            api(f"/repos/{USER}/notes/issues", title="An issue", body=secrets.token_hex(100))

        def commit(files: int) -> None:
            for number in range(files):
                (work / "src" / f"{number}.txt").write_text(secrets.token_hex(2000))
            git("add", ".")
            git("commit", "--message", "Change files")

        def push() -> Callable[[], None]:
            commit(3)
            return lambda: git("push", "origin", "main")

        def clone() -> Callable[[], None]:
            return lambda: git("clone", url, next(numbers), cwd=client.directory)

        api("/user/repos", name="notes", auto_init=True, default_branch="main")
        git("clone", url, work, cwd=client.directory)
        (work / "src").mkdir()
        commit(200)
        git("push", "origin", "main")
        for _ in range(20):
            new_issue()
        return {
            "the page of a repository": client.page(f"/{USER}/notes", "README.md"),
            "the list of issues": client.page(f"/{USER}/notes/issues", "An issue"),
            "clone": clone,
            "a new issue": lambda: new_issue,
            "push": push,
        }


class PocketBase:
    name = "PocketBase"

    def __init__(self, directory: Path) -> None:
        # It has no setting for `synchronous` (core/db_connect.go). To SQLite, the number 2 means FULL.
        program, normal = tool("pocketbase/base").read_bytes(), b"_pragma=synchronous(NORMAL)"
        assert normal in program
        self.program = directory / "pocketbase"
        self.program.write_bytes(program.replace(normal, b"_pragma=synchronous(000002)"))
        self.program.chmod(0o755)
        run(self.program, "superuser", "upsert", EMAIL, PASSWORD, "--dir", directory / "data")

    def command(self, data: Path, port: int) -> list[object]:
        options = ["--automigrate=false", "--dir", data, "--http", f"127.0.0.1:{port}"]
        return [self.program, "serve", *options]

    def actions(self, client: Client) -> dict[str, Action]:
        records = "/api/collections/notes/records"
        login = "/api/collections/_superusers/auth-with-password"
        token = client.post(login, identity=EMAIL, password=PASSWORD)["token"]
        client.headers["Authorization"] = token
        fields = [{"name": "text", "type": "text"}, {"name": "file", "type": "file"}]
        client.post("/api/collections", name="notes", fields=fields)

        def create() -> None:
            client.post(records, text=secrets.token_hex(100))

        def upload() -> Callable[[], str]:
            head = (
                b'--part\r\nContent-Disposition: form-data; name="file"; filename="a.bin"\r\n\r\n'
            )
            body = head + os.urandom(200_000) + b"\r\n--part--\r\n"
            return lambda: client.ask(records, body, "multipart/form-data; boundary=part")

        for _ in range(50):
            create()
        return {
            "a list of 30 records": client.page(records, '"perPage":30'),
            "a new record": lambda: create,
            "an upload of 200 KB": upload,
        }


class Wagtail:
    name = "Wagtail"
    SETTINGS = """import os
DEBUG = False
MEDIA_ROOT = os.environ["DATA"] + "/media"
DATABASES = {"default": {
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": os.environ["DATA"] + "/db.sqlite3",
    "OPTIONS": {
        "timeout": 10,
        "transaction_mode": "IMMEDIATE",
        "init_command": "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL",
    },
}}
"""

    def __init__(self, directory: Path) -> None:
        self.directory, python = directory, tool("wagtail/bin/python")
        run(tool("wagtail/bin/wagtail"), "start", "mysite", directory, deadline=INSTALL_SECONDS)
        (directory / "mysite/settings/local.py").write_text(self.SETTINGS)
        manage = ["env", f"DATA={directory}/data", python, directory / "manage.py"]
        run(*manage, "migrate", deadline=INSTALL_SECONDS)
        user = ["createsuperuser", "--noinput", "--username", USER, "--email", EMAIL]
        run("env", f"DJANGO_SUPERUSER_PASSWORD={PASSWORD}", *manage, *user)

    def command(self, data: Path, port: int) -> list[object]:
        options = ["--chdir", self.directory, "--bind", f"127.0.0.1:{port}"]
        options += ["--threads", 2, "--keep-alive", 600]
        return ["env", f"DATA={data}", tool("wagtail/bin/gunicorn"), *options, "mysite.wsgi"]

    def actions(self, client: Client) -> dict[str, Action]:
        def submit(path: str, **fields: object) -> None:
            body = urlencode(fields | {"csrfmiddlewaretoken": client.cookies["csrftoken"]})
            client.ask(path, body.encode(), "application/x-www-form-urlencoded", 302)

        def edit() -> None:
            comments = {"comments-TOTAL_FORMS": 0, "comments-INITIAL_FORMS": 0}
            page = {"title": f"Home {secrets.token_hex(4)}", "slug": "home", "action-publish": 1}
            submit("/admin/pages/3/edit/", **page, **comments)
            # It has the confirmation, which the next page would show and remove.
            client.cookies.pop("messages")

        client.ask("/admin/login/")
        submit("/admin/login/", username=USER, password=PASSWORD)
        return {"a page": client.page("/", "Home"), "editing and publishing a page": lambda: edit}


Program = Gitea | PocketBase | Wagtail
