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
from harness.tiers import slow

REPOSITORY = Path(__file__).parents[4]
DOCS = REPOSITORY / "docs" / "applications"
MODULES = {"litefs_py", "litefs_django", "litefs_fastapi"}


def blocks(page, language="python"):
    """Returns the page's fenced code blocks, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.M | re.S)


def run_console(machine, page):
    """Runs the commands of the page's console block, and checks that they print the lines that it shows."""
    lines = blocks(page, "console")[0].splitlines()
    script = "\n".join(line[2:] for line in lines if line.startswith("$ "))
    said = machine.run(
        "bash", "-ec", f"trap 'kill $(jobs -p) 2>/dev/null || :; wait' EXIT\n{script}"
    )
    for line in lines:
        if not line.startswith("$ "):
            assert re.search(".*".join(map(re.escape, line.split("…"))), said), said
    return said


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
    assert "this machine does it" not in machine.python(job)
    machine.python(nodes)
    assert "state ['notes/app.db']" in machine.python(
        events.replace("databases))", "databases)); break")
    )
    (machine.folder / "test_example.py").write_text(tests)
    assert "1 passed" in machine.run("python", "-m", "pytest", "-q", "test_example.py")


def test_fastapi(machine):
    (app,) = blocks("fastapi.md")
    (machine.folder / "app.py").write_text(app)
    run_console(machine, "fastapi.md")


def test_sqlalchemy(machine):
    example, listener, env = blocks("sqlalchemy.md")
    ask = "with engine.connect() as c: print('enforced:', c.scalar(text('PRAGMA foreign_keys')))\n"
    said = machine.python(f"{example}engine.dispose()\n{listener}{ask}engine.dispose()")
    assert "enforced: 1" in said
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
        if number == 2:
            run_console(machine, "sqlalchemy.md")
        (machine.folder / f"migrations/versions/{number}.py").write_text(
            "import sqlalchemy as sa\nfrom alembic import op\n"
            f"revision, down_revision = '{number}', {str(number - 1) if number else None!r}\n"
            f"def upgrade():\n    {what}\n"
        )
    assert "refer to missing rows" in machine.run("alembic", "upgrade", "2", check=False)
    look = "import litefs_py; c = litefs_py.connect('/litefs/shop/app.db'); print(c.execute('SELECT * FROM child, parent, alembic_version').fetchall())"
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
    settings, from_url, _, job, receiver = blocks("django.md")
    machine.run("django-admin", "startproject", "mysite", ".")
    append(machine.folder / "mysite/urls.py", UPLOADS)
    machine.run(*MANAGE, "migrate", "auth")
    machine.run("sqlite3", "db.sqlite3", "INSERT INTO auth_group(name) VALUES ('old.txt')")
    (machine.folder / "media").mkdir()
    (machine.folder / "media/old.txt").write_text("an old upload, ")
    (machine.folder / "new.txt").write_text("a new upload")

    append(machine.folder / "mysite/settings.py", settings)
    said = run_console(machine, "django.md")
    assert "Applying sessions.0001" in said
    assert "Applying auth" not in said
    script = (
        "gunicorn --bind :8000 mysite.wsgi & server=$!; trap 'kill $server; wait $server' EXIT\n"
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
    append(machine.folder / "mysite/settings.py", from_url)
    code = (
        f"{job}{receiver}print(list(Group.objects.order_by('id').values_list('name', flat=True)))"
    )
    url = "sqlite:////litefs/mysite/db.sqlite3"
    assert "['new.txt', 'editors']" in machine.run(*MANAGE, "shell", "-c", code, DATABASE_URL=url)


def test_django_on_a_laptop(machine, tmp_path):
    production, _, laptop, *_ = blocks("django.md")
    machine.run("django-admin", "startproject", "mysite", ".")
    settings = machine.folder / "mysite/settings.py"
    # Many projects have tuples.
    append(settings, "INSTALLED_APPS, MIDDLEWARE = tuple(INSTALLED_APPS), tuple(MIDDLEWARE)\n")
    append(settings, "".join(production.splitlines(keepends=True)[:-2]))
    append(settings, 'LITEFS = {"MOUNT": BASE_DIR / "no-node"}\n')
    said = machine.run(*MANAGE, "migrate", check=False)
    assert '{"DEV": True}' in said
    assert "Traceback" not in said
    # The node of the last line is the one that this machine already has.
    cluster = next(tmp_path.parent.glob("machine*/cluster"))
    append(settings, 'DATABASES["default"]["NAME"] = "laptop/db.sqlite3"\n')
    for line in laptop.replace("/tmp/cluster", str(cluster)).splitlines(keepends=True):
        append(settings, line)
        assert "Applying sessions.0001" in machine.run(*MANAGE, "migrate", "sessions")
    assert (machine.folder / ".litefs/laptop/db.sqlite3").is_file()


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
    return folder


def installed(checkout, command, into):
    """Returns the packages that a command installs, without their dependencies from PyPI."""
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "REPOSITORY": f"file://{REPOSITORY}",
        "LITEFS_PY_LITEFS": "none",
        "PIP_TARGET": str(into),
        "PIP_NO_DEPS": "1",
        "PIP_NO_INDEX": "1",
        # The build has what it needs in this environment.
        "PIP_NO_BUILD_ISOLATION": "0",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
    done = subprocess.run(
        ["bash", "-ec", command], cwd=checkout, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return {path.name for path in into.iterdir()} & MODULES


@pytest.mark.parametrize(
    ("system", "has_program"),
    [("", True), ("--platform macosx_14_0_arm64", False), ("--platform win_amd64", False)],
    ids=["linux", "macos", "windows"],
)
def test_pip_finds_the_wheels_for_each_system(checkout, tmp_path, system, has_program):
    command = blocks("python.md", "sh")[0].splitlines()[0]
    assert installed(checkout, f"{command} {system}", tmp_path) == MODULES
    assert (tmp_path / "bin/litefs-py").exists() == has_program


@pytest.mark.parametrize("source", ["./python/{}", slow("git+$REPOSITORY#subdirectory=python/{}")])
def test_pip_builds_the_packages_from_their_sources(source, checkout, tmp_path):
    packages = " ".join(source.format(module.replace("_", "-")) for module in MODULES)
    assert installed(checkout, f"LITEFS_PY_BINARY=none pip install {packages}", tmp_path) == MODULES
