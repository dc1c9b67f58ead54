"""Wagtail with workers, and FastAPI with Alembic, on three nodes.

Each project has an environment of its own outside the checkout, with our wheels, and its nodes run the wheel's program.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest
from litefs_py import find_program
from litefs_py.cluster import Cluster
from litefs_py.testing import why_not

from harness.isolation import host_network
from harness.processes import TIMEOUT_FACTOR, wait_for

pytestmark = pytest.mark.slow

PYTHON = Path(__file__).resolve().parents[2]
TIMEOUT = 60 * TIMEOUT_FACTOR


class Project:
    """A directory with a virtual environment. Its programs learn their node from LITEFS_MOUNT and LITEFS_API."""

    def __init__(self, folder, wheels, cleanup):
        self.folder, self.wheels, self.cleanup = folder / "project", wheels, cleanup
        self.programs = folder / "environment/bin"
        self.folder.mkdir()
        venv.create(self.programs.parent, symlinks=True)

    def install(self, package, *requirements):
        """Installs our package as docs/applications/python.md does, and then the requirements."""
        pip = [sys.executable, "-m", "pip", "--python", self.programs / "python", "install"]
        pip += ["--quiet", "--no-compile"]
        ours = ["--no-index", "--no-deps", "--find-links", self.wheels, "litefs-py", package]
        subprocess.run([*pip, *ours], check=True)
        with host_network():
            subprocess.run([*pip, *requirements], check=True)

    def start_cluster(self):
        program = self.programs / "litefs-py"
        cluster = Cluster(self.folder.with_name("cluster"), program=program, timeout=TIMEOUT)
        return self.cleanup.enter_context(cluster)

    def start(self, node, command, **options):
        program, *arguments = command.split()
        environment = {"PATH": "/usr/bin:/bin", "DJANGO_SUPERUSER_PASSWORD": "password"}
        if node is not None:
            environment |= {"LITEFS_MOUNT": str(node.mount.path), "LITEFS_API": node.socket}
            environment |= {"LITEFS_SECRET": "secret", "LITEFS_BUSY_TIMEOUT": "60"}
            environment |= {"LITEFS_WAIT_TIMEOUT": "60"}
        process = subprocess.Popen(
            [self.programs / program, *arguments], cwd=self.folder, env=environment, text=True,
            stdin=subprocess.DEVNULL, start_new_session=True, **options,
        )  # fmt: skip
        self.cleanup.callback(kill, process)
        return process

    def run(self, nodes, command):
        """Runs the command on these nodes at once, and returns all their output."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        processes = [self.start(node, command, **options) for node in nodes]
        output = "".join(process.communicate(timeout=10 * TIMEOUT)[0] for process in processes)
        assert not any(process.returncode for process in processes), output
        return output

    def serve(self, node, command):
        """Starts a server on a listening socket, so that requests wait for it, and returns its URL."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.start(node, command.format(listener.fileno()), pass_fds=[listener.fileno()])
            return f"http://127.0.0.1:{listener.getsockname()[1]}"


def kill(process):
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()


def rows(node, database, query):
    node.client.barrier(TIMEOUT)
    with closing(node.connect(database, busy_timeout=60)) as connection:
        return connection.execute(query).fetchall()


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    if reason := why_not():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("wheels")
    command = [sys.executable, PYTHON / "tools/wheels.py", "--program", find_program()]
    environment = {**os.environ, "LITEFS_PY_LITEFS": "none"}
    subprocess.run([*command, "--into", folder], check=True, env=environment)
    return folder


@pytest.fixture
def project(tmp_path, wheels):
    with ExitStack() as cleanup:
        yield Project(tmp_path, wheels, cleanup)


WAGTAIL_SETTINGS = """
import os
from .base import INSTALLED_APPS, MIDDLEWARE

DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.litefs", "NAME": "mysite/db.sqlite3"}}
INSTALLED_APPS += ["litefs_django", "django_tasks", "django_tasks_db"]
MIDDLEWARE.insert(0, "litefs_django.middleware.LitefsMiddleware")
LITEFS = {name.removeprefix("LITEFS_"): value for name, value in os.environ.items() if name.startswith("LITEFS_")}
MEDIA_ROOT = LITEFS["MOUNT"] + "/mysite/media"
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
"""


def submit(browser, url, fields, **options):
    assert browser.get(url).status_code == 200
    fields = {**fields, "csrfmiddlewaretoken": browser.cookies["csrftoken"]}
    answer = browser.post(url, data=fields, **options)
    assert answer.status_code == 302, answer.text


def publish(browser, title, here, there):
    """Adds a page on one node. Another node shows it at once, and finds it when a worker has indexed it."""
    fields = {"title": title, "slug": title, "action-publish": "1"}
    submit(browser, f"{here}/admin/pages/add/home/homepage/3/", fields)
    assert browser.get(f"{there}/{title}/").status_code == 200
    search = f"{there}/search/?query={title}"
    wait_for(lambda: f'href="/{title}/"' in browser.get(search).text, 120, "the search index")


def test_wagtail_with_a_worker_on_each_node(project):
    requirements = ["wagtail==8.1.1", "django-tasks==0.12.0", "django-tasks-db==0.12.0", "gunicorn"]
    project.install("litefs-django", "litefs-django", *requirements)
    project.run([None], "wagtail start mysite .")
    (project.folder / "mysite/settings/local.py").write_text(WAGTAIL_SETTINGS)
    cluster = project.start_cluster()

    applied = re.findall(r"Applying (\S+)", project.run(cluster.nodes, "python manage.py migrate"))
    assert len(applied) == len(set(applied)) > 100
    leader = cluster.leader()
    first, second = cluster.followers()
    project.run([first], "python manage.py check --tag litefs --deploy --fail-level WARNING")
    project.run([second], "python manage.py createsuperuser --noinput --username root --email=r@example.org")  # fmt: skip
    server = f"gunicorn --timeout {TIMEOUT:.0f} --bind fd://{{}} mysite.wsgi"
    urls = {node: project.serve(node, server) for node in cluster.nodes}
    for node in cluster.nodes:
        project.start(node, "python manage.py db_worker --no-reload")

    def task_states():
        query = "SELECT DISTINCT status FROM django_tasks_database_dbtaskresult"
        return rows(first, "mysite/db.sqlite3", query)

    with httpx.Client(timeout=TIMEOUT) as browser:
        submit(browser, f"{urls[first]}/admin/login/", {"username": "root", "password": "password"})
        publish(browser, "before", urls[second], urls[leader])
        upload = {"file": ("terms.txt", b"the terms")}
        submit(browser, f"{urls[leader]}/admin/documents/add/", {"title": "Terms"}, files=upload)
        wait_for(lambda: task_states() == [("SUCCESSFUL",)], 120, "the workers")

        cluster.kill(leader)
        publish(browser, "after", urls[first], urls[second])
        assert browser.get(f"{urls[second]}/documents/1/terms.txt").content == b"the terms"
        wait_for(lambda: task_states() == [("SUCCESSFUL",)], 120, "the remaining workers")

        cluster.restart(leader, TIMEOUT)
        assert browser.get(f"{urls[leader]}/after/").status_code == 200
    assert '"slug": "after"' in project.run([leader], "python manage.py dumpdata")


FASTAPI_APP = """
import sqlalchemy as sa
from fastapi import FastAPI
from litefs_fastapi import Litefs

litefs = Litefs.from_environment()
engine = litefs.create_async_engine("shop/app.db", isolation_level="READ COMMITTED")
app = FastAPI(lifespan=litefs.lifespan)
litefs.install(app)
orders = sa.table("orders", sa.column("name"))

@app.post("/orders/{name}")
async def add(name: str):
    async with engine.begin() as connection:
        await connection.execute(orders.insert().values(name=name))

@app.get("/orders")
async def names():
    async with engine.connect() as connection:
        return list(await connection.scalars(orders.select()))
"""
UPGRADES = [
    "op.create_table('orders', sa.Column('id', sa.Integer, primary_key=True), sa.Column('name', sa.Text))",
    "op.execute(\"INSERT INTO orders(name) VALUES ('migrated')\")",
    "with op.batch_alter_table('orders') as batch: batch.alter_column('name', nullable=False)",
]


def write_migrations(folder):
    """Uses the manual's env.py."""
    page = (PYTHON.parent / "docs/applications/sqlalchemy.md").read_text()
    env = re.search(r"^# migrations/env.py\n(.*?)^```", page, re.M | re.S)[1]
    mount = 'os.environ["LITEFS_MOUNT"], os.environ["LITEFS_API"]'
    (folder / "env.py").write_text("import os\n" + env.replace('"/litefs"', mount))
    for number, upgrade in enumerate(UPGRADES):
        (folder / f"versions/{number}.py").write_text(
            "import sqlalchemy as sa\nfrom alembic import op\n"
            f"revision, down_revision = '{number}', {str(number - 1) if number else None!r}\n"
            f"def upgrade():\n    {upgrade}\n"
        )


def test_fastapi_with_alembic(project):
    project.install("litefs-fastapi", "litefs-fastapi[aiosqlite,alembic,fastapi]", "uvicorn")
    project.run([None], "alembic init migrations")
    write_migrations(project.folder / "migrations")
    (project.folder / "app.py").write_text(FASTAPI_APP)
    cluster = project.start_cluster()

    output = project.run(cluster.nodes, "alembic upgrade head")
    assert output.count("Running upgrade") == len(UPGRADES)
    leader = cluster.leader()
    first, second = cluster.followers()
    server = "uvicorn --no-access-log --fd {} app:app"
    urls = {node: project.serve(node, server) for node in cluster.nodes}

    def order(name, here, there):
        """This client keeps no cookies, and reads its write by the header."""
        answer = httpx.request("POST", f"{urls[here]}/orders/{name}", timeout=TIMEOUT)
        assert answer.status_code == 200, answer.text
        headers = {"Litefs-Position": answer.headers["Litefs-Position"]}
        assert name in httpx.get(f"{urls[there]}/orders", headers=headers, timeout=TIMEOUT).json()
        return name

    def orders(prefix, *routes):
        with ThreadPoolExecutor(4) as pool:
            jobs = enumerate(routes * 10)
            return list(pool.map(lambda job: order(f"{prefix}-{job[0]}", *job[1]), jobs))

    placed = orders("before", (first, second), (second, leader), (leader, first))
    cluster.kill(leader)
    placed += orders("during", (first, second), (second, first))
    refused = httpx.request("POST", f"{urls[leader]}/orders/refused", timeout=TIMEOUT)
    assert (refused.status_code, refused.headers["Retry-After"]) == (503, "1")
    cluster.restart(leader, TIMEOUT)
    placed += orders("after", (leader, first), (second, leader))
    for node in cluster.nodes:
        stored = [name for (name,) in rows(node, "shop/app.db", "SELECT name FROM orders")]
        assert sorted(stored) == sorted(["migrated", *placed])
