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

DOCS = Path(__file__).parents[4] / "docs"
REPOSITORY = DOCS.parent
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
            text=True, timeout=120, stdin=subprocess.DEVNULL,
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
    )
    # The note that was added, and the list with it.
    said = machine.run("bash", "-c", script)
    assert said.count('"text":"kept"') == said.count('"id":1') == 2, said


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
    assert "refer to none" in machine.run("alembic", "upgrade", "2", check=False)
    look = "import litefs_py; c = litefs_py.connect('/litefs/app.db'); print(c.execute('SELECT * FROM child, parent, alembic_version').fetchall())"
    assert "[(1, 1, 1, None, '1')]" in machine.python(look)


def test_django(machine):
    settings, receiver = blocks("django.md")
    machine.run("django-admin", "startproject", "site1", ".")
    with (machine.folder / "site1/settings.py").open("a") as file:
        file.write(settings)
    manage = ["python", "manage.py"]
    assert "no issues" in machine.run(*manage, "check", "--tag", "litefs")
    assert "Applying auth.0001_initial" in machine.run(*manage, "migrate")
    machine.run(*manage, "shell", "-c", receiver)
    if shutil.which("sqlite3"):
        shown = machine.run(*manage, "dbshell", "--", "SELECT count(*) > 9 FROM auth_permission")
        assert shown.strip() == "1"


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """After `make wheels`, with a small program in the place of ours."""
    folder = tmp_path_factory.mktemp("checkout")
    tool = REPOSITORY / "python/tools/wheels.py"
    command = [sys.executable, tool, "--program", "/bin/true", "--into", folder / "python/dist"]
    subprocess.run(command, check=True, capture_output=True)
    (folder / "bin").mkdir()
    shutil.copy("/bin/true", folder / "bin/litefs-py")
    return folder


def installed(checkout, command, into):
    """Returns the packages that a command installs, without their dependencies from PyPI."""
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{checkout}/bin:{os.environ['PATH']}",
        "REPOSITORY": f"file://{REPOSITORY}",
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
    command = commands(page, "python/dist").replace(" sqlmodel uvicorn", "")
    expected = {"litefs_py", f"litefs_{page.removesuffix('.md')}"} & MODULES or {"litefs_py"}
    if page == "sqlalchemy.md":
        expected = {"litefs_py", "litefs_fastapi"}
    assert installed(checkout, command, tmp_path) == expected


def test_how_it_is_installed_from_git(checkout, tmp_path):
    command = commands("python.md", "git+$REPOSITORY")
    assert installed(checkout, command, tmp_path) == {"litefs_py", "litefs_django"}
