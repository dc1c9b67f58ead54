"""Runs the examples of python.md, django.md, fastapi.md and sqlalchemy.md unchanged, on a machine like theirs."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from litefs_py.adapters.binary import find_program
from litefs_py.testing import why_not

from harness.processes import TIMEOUT_FACTOR

REPOSITORY = Path(__file__).parents[4]
DOCS = REPOSITORY / "docs" / "applications"
MODULES = {"litefs_py", "litefs_django", "litefs_fastapi"}


def blocks(page, language="python"):
    """Returns the page's fenced code blocks, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.M | re.S)


def commands(page, word):
    """The indented block with this word in it."""
    found = re.findall(r"(?:^    .*\n)+", (DOCS / page).read_text(), re.M)
    return next(re.sub("^    ", "", block, flags=re.M) for block in found if word in block)


class Machine:
    """Runs programs beside the node, in a folder outside the checkout."""

    def __init__(self, pid, folder):
        self.enter = [
            "nsenter",
            "--target",
            str(pid),
            "--mount",
            "--net",
            "env",
            f"--chdir={folder}",
        ]
        self.folder = folder

    def environment(self, **more):
        kept = {key: value for key, value in os.environ.items() if not key.startswith("LITEFS_")}
        programs = f"{Path(sys.executable).parent}:{self.folder}/bin:{kept['PATH']}"
        return {**kept, "PATH": programs, "LITEFS_PY": str(find_program()), **more}

    def run(self, *command, check=True, **more):
        done = subprocess.run(
            [*self.enter, *map(str, command)], env=self.environment(**more), capture_output=True,
            text=True, timeout=120 * TIMEOUT_FACTOR, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done.stdout + done.stderr

    def python(self, code, name="example.py"):
        (self.folder / name).write_text(code)
        return self.run("python", "-W", "error", name)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """The process whose namespaces the machine is."""
    if reason := why_not():
        pytest.skip(reason)
    for program in ("unshare", "nsenter", "ip"):
        if shutil.which(program) is None:
            pytest.skip(f"no {program} on this machine")
    if os.geteuid() != 0:
        pytest.skip("namespaces with mounts take root")
    folder = tmp_path_factory.mktemp("machine")
    process = subprocess.Popen(
        ["unshare", "--mount", "--net", sys.executable, Path(__file__).with_name("machine.py"), folder],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert process.stdout.readline() == "ready\n"
        yield process.pid
    finally:
        process.stdin.close()
        assert process.wait(60) == 0
        process.stdout.close()


@pytest.fixture
def machine(node, tmp_path):
    return Machine(node, tmp_path)


def test_python(machine):
    sql, job, nodes, events, tests = blocks("python.md")
    machine.python(sql + "print(connection.execute('SELECT text FROM notes').fetchall(), token)\n")
    assert "this machine does it" in machine.python(job)
    machine.python(nodes)
    assert "state ['app.db']" in machine.python(events.replace("databases))", "databases)); break"))
    assert "def test_survives(" in tests
    (machine.folder / "test_example.py").write_text(tests)
    assert "1 passed" in machine.run("python", "-m", "pytest", "-q", "test_example.py")


def test_fastapi(machine):
    (app,) = blocks("fastapi.md")
    (machine.folder / "app.py").write_text(app)
    assert "LITEFS_SECRET" in machine.run("uvicorn", "app:app", check=False)
    script = (
        f"{commands('fastapi.md', 'uvicorn app:app').strip()} & server=$!; trap 'kill $server; wait $server' EXIT\n"
        "url=http://127.0.0.1:8000\n"
        "for i in $(seq 300); do curl -sf $url/health/readiness >ready.json && break; sleep 0.1; done\n"
        """curl -sSf --json '{"text": "kept"}' $url/notes && curl -sSf $url/notes\n"""
        "curl -s --json '{}' --write-out 'status %{http_code}' $url/notes\n"
    )
    # The note that was added, and the list with it.
    said = machine.run("bash", "-c", script)
    assert said.count('"text":"kept"') == said.count('"id":1') == 2, said
    assert "status 422" in said


def test_sqlalchemy(machine):
    example, env = blocks("sqlalchemy.md")
    machine.python(example)
    machine.run("alembic", "init", "migrations")
    (machine.folder / "migrations/env.py").write_text(env)
    for number, what in enumerate((
        "op.create_table('parent', sa.Column('id', sa.Integer, primary_key=True), sa.Column('name', sa.String(9)))\n"
        "    op.create_table('child', sa.Column('id', sa.Integer, primary_key=True),"
        " sa.Column('parent', sa.Integer, sa.ForeignKey('parent.id', ondelete='CASCADE')))\n"
        "    op.execute('INSERT INTO parent VALUES (1, NULL)')\n"
        "    op.execute('INSERT INTO child VALUES (1, 1)')",
        "with op.batch_alter_table('parent') as batch: batch.alter_column('name', type_=sa.String(50))",
        "op.execute('DELETE FROM parent')",
    )):  # fmt: skip
        (machine.folder / f"migrations/versions/{number}.py").write_text(
            "import sqlalchemy as sa\nfrom alembic import op\n"
            f"revision, down_revision = '{number}', {str(number - 1) if number else None!r}\n"
            f"def upgrade():\n    {what}\n"
        )
    machine.run("alembic", "upgrade", "1")
    assert "refer to missing rows" in machine.run("alembic", "upgrade", "2", check=False)
    look = "import litefs_py; c = litefs_py.connect('/litefs/app.db'); print(c.execute('SELECT * FROM child, parent, alembic_version').fetchall())"
    assert "[(1, 1, 1, None, '1')]" in machine.python(look)


UPLOADS = """
from django.contrib.auth.models import Group
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt

@csrf_exempt
def uploads(request):
    for file in request.FILES.values():
        Group.objects.create(name=default_storage.save(file.name, file))
    return HttpResponse(default_storage.open(group.name).read() for group in Group.objects.order_by("id"))

urlpatterns += [path("uploads", uploads)]
"""
MANAGE = ("python", "manage.py")


def append(path, text):
    path.write_text(path.read_text() + text)


def test_django_from_an_existing_site_to_production(machine):
    settings, _, receiver = blocks("django.md")
    machine.run("django-admin", "startproject", "mysite", ".")
    append(machine.folder / "mysite/urls.py", UPLOADS)
    machine.run(*MANAGE, "migrate", "auth")
    machine.run("sqlite3", "db.sqlite3", "INSERT INTO auth_group(name) VALUES ('old.txt')")
    (machine.folder / "media").mkdir()
    (machine.folder / "media/old.txt").write_text("an old upload, ")
    (machine.folder / "new.txt").write_text("a new upload")

    append(machine.folder / "mysite/settings.py", settings)
    said = machine.run("bash", "-c", commands("django.md", "litefs_import"))
    assert "Applying sessions.0001" in said
    assert "Applying auth" not in said
    script = (
        f"{commands('django.md', 'gunicorn').strip()} & server=$!; trap 'kill $server; wait $server' EXIT\n"
        "url=http://127.0.0.1:8000/uploads\n"
        "until curl -s $url >/dev/null; do kill -0 $server || exit; sleep 0.2; done\n"
        "curl -sS --form file=@new.txt $url\n"
    )
    assert "an old upload, a new upload" in machine.run("bash", "-c", script)
    # This Python may be in root's home, so other programs try what the site's user has to do.
    machine.run(
        "setpriv", "--reuid=www-data", "--regid=www-data", "--clear-groups", "sh", "-ec",
        "cd /litefs/mysite; cat ../.lag db.sqlite3-pos media/old.txt >media/own.txt\n"
        "sqlite3 -cmd '.timeout 60000' db.sqlite3 'DELETE FROM auth_group WHERE id = 1'",
        PATH="/usr/bin:/bin",
    )  # fmt: skip
    machine.run(*MANAGE, "litefs_check")
    machine.run(*MANAGE, "shell", "-c", receiver)
    assert machine.run(*MANAGE, "dbshell", "--", "SELECT name FROM auth_group") == "new.txt\n"


def test_django_on_a_laptop(machine):
    production, laptop, _ = blocks("django.md")
    machine.run("django-admin", "startproject", "mysite", ".")
    settings = machine.folder / "mysite/settings.py"
    append(settings, "".join(production.splitlines(keepends=True)[:-2]))
    append(settings, 'LITEFS = {"MOUNT": BASE_DIR / "no-node"}\n')
    said = machine.run(*MANAGE, "migrate", check=False)
    assert '{"DEV": True}' in said
    assert "Traceback" not in said
    for line in laptop.splitlines(keepends=True):
        append(settings, line)
        assert "Applying sessions.0001" in machine.run(*MANAGE, "migrate", "sessions")
    assert (machine.folder / ".litefs/mysite/db.sqlite3").is_file()


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """After `make wheels`, with a small program in the place of ours."""
    folder = tmp_path_factory.mktemp("checkout")
    tool = REPOSITORY / "python/tools/wheels.py"
    command = [sys.executable, tool, "--program", "/bin/true", "--into", folder / "python/dist"]
    environment = {**os.environ, "LITEFS_PY_LITEFS": "none"}
    subprocess.run(command, check=True, capture_output=True, env=environment)
    for package in (REPOSITORY / "python").glob("litefs-*"):
        (folder / "python" / package.name).symlink_to(package)
    (folder / "bin").mkdir()
    shutil.copy("/bin/true", folder / "bin/litefs-py")
    return folder


def installed(checkout, command, into):
    """Returns the packages that a command installs, without their dependencies from PyPI."""
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{checkout}/bin:{os.environ['PATH']}",
        "REPOSITORY": f"file://{REPOSITORY}",
        "LITEFS_PY_LITEFS": "none",
        "PIP_TARGET": str(into),
        "PIP_NO_DEPS": "1",
        # The build has what it needs in this environment.
        "PIP_NO_BUILD_ISOLATION": "0",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
    done = subprocess.run(
        ["bash", "-ec", command], cwd=checkout, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return {path.name for path in into.iterdir() if path.name.startswith("litefs_")} & MODULES


@pytest.mark.parametrize("page", ["python.md", "django.md", "fastapi.md", "sqlalchemy.md"])
def test_how_it_is_installed(page, checkout, tmp_path):
    command = commands(page, "./python/litefs-py").replace(" sqlmodel uvicorn", "")
    expected = {"litefs_py", f"litefs_{page.removesuffix('.md')}"} & MODULES or {"litefs_py"}
    if page == "sqlalchemy.md":
        expected = {"litefs_py", "litefs_fastapi"}
    assert installed(checkout, command, tmp_path) == expected


@pytest.mark.parametrize("source", ["git+$REPOSITORY", "python/dist"], ids=["git", "wheels"])
def test_how_all_packages_are_installed(source, checkout, tmp_path):
    assert installed(checkout, commands("python.md", source), tmp_path) == MODULES
