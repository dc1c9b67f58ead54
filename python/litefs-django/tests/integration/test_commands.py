"""The management commands on real nodes."""

import json
import os
import shutil
import sqlite3
import subprocess
from contextlib import closing

from litefs_py import find_program

from harness.processes import TIMEOUT_FACTOR, wait_for

TIMEOUT = 30 * TIMEOUT_FACTOR


def test_concurrent_migrations_apply_once(site):
    first, second = site.cluster.nodes[:2]
    both = [site.start(node, "migrate") for node in (first, second)]
    outputs = []
    for process in both:
        out, err = process.communicate(timeout=120 * TIMEOUT_FACTOR)
        assert process.returncode == 0, out + err
        outputs.append(out)
    assert sum("Applying notes.0001_initial" in out for out in outputs) == 1
    assert sum("No migrations to apply" in out for out in outputs) == 1
    # The site's user can take the lock that root has created.
    for lock in first.mount.path.glob("litefs-django-migrate*.db"):
        assert lock.stat().st_mode & 0o666 == 0o666


CREDIT = """
import os, pathlib, time
from django.db import migrations

def credit(apps, editor):
    print("the migration has begun", flush=True)
    while not pathlib.Path(os.environ["PROJECT_DIR"], "go on").exists():
        time.sleep(0.05)
    editor.connection.cursor().execute("INSERT INTO notes_note(text) VALUES ('credit')")

class Migration(migrations.Migration):
    atomic = False
    operations = [migrations.RunPython(credit)]
"""


def test_a_migration_whose_node_crashes_is_applied_once(migrated):
    (migrated.folder / "bank/migrations").mkdir(parents=True)
    (migrated.folder / "bank/migrations/__init__.py").touch()
    (migrated.folder / "bank/migrations/0001_credit.py").write_text(CREDIT)
    migrated.more_settings("INSTALLED_APPS += ['bank']")
    crashing, other = migrated.cluster.followers()

    def start(node):
        run = migrated.start(node, "migrate")
        return run, (line for line in run.stdout if "has begun" in line)

    first, first_begins = start(crashing)
    try:
        next(first_begins)
        migrated.cluster.kill(crashing)
        second, second_begins = start(other)
        next(second_begins)
        migrated.cluster.restart(crashing)
    finally:
        (migrated.folder / "go on").touch()
    said = first.communicate(timeout=4 * TIMEOUT)[1]
    problem = second.communicate(timeout=4 * TIMEOUT)[1]
    assert (first.returncode, second.returncode) == (1, 0), said + problem
    assert "has lost its lock" in said
    with closing(other.connect(migrated.database)) as connection:
        assert connection.execute("SELECT text FROM notes_note").fetchall() == [("credit",)]


def test_migrate_gives_up_after_the_lock_timeout(site):
    first, second = site.cluster.nodes[:2]
    holder = first.connect("litefs-django-migrate.db")
    holder.execute("CREATE TABLE IF NOT EXISTS held(by)")
    second.client.barrier(TIMEOUT)
    holder.begin()
    code, said = site.manage(second, "migrate", "--lock-timeout", "1", check=False)
    assert code == 1
    assert "another migrate runs" in said
    holder.rollback()
    holder.close()


def test_status_switchover_check(migrated):
    leader, follower = migrated.cluster.leader(), migrated.cluster.followers()[0]
    said = migrated.manage(follower, "litefs_status")
    assert f"leader {leader.name}" in said
    assert migrated.database in said
    told = json.loads(migrated.manage(follower, "litefs_status", "--json"))
    assert told["node"]["name"] == follower.name
    assert f"{follower.name} leads now" in migrated.manage(
        leader, "litefs_switchover", follower.name
    )
    assert migrated.cluster.leader() is follower
    code, said = migrated.manage(leader, "litefs_switchover", follower.name, check=False)
    assert code == 1
    code, said = migrated.manage(leader, "litefs_switchover", check=False, API=leader.api)
    assert code == 1
    assert "TOKEN_FILE" in said
    assert f"({migrated.database}): sound" in migrated.manage(follower, "litefs_check")
    migrated.cluster.kill(leader)
    code, said = migrated.manage(follower, "litefs_check", check=False)
    assert code == 1
    assert "not sound" in said


def test_import(site, tables, tmp_path):
    """An existing project comes into the cluster."""
    plain = shutil.copy(tables, tmp_path)
    database = sqlite3.connect(plain)
    with database:
        database.executemany("INSERT INTO notes_note(text) VALUES (?)", [("x" * 200,)] * 500)
    node = site.cluster.followers()[0]
    said = site.manage(node, "litefs_import", str(plain))
    assert site.database in said
    assert "position 0000000000000001/" in said
    database.close()
    with closing(node.connect(site.database)) as imported:
        assert imported.execute("SELECT count(*) FROM notes_note").fetchone() == (500,)
    code, said = site.manage(node, "litefs_import", str(plain), check=False)
    assert code == 1
    assert "already" in said
    broken = tmp_path / "broken.db"
    broken.write_bytes(b"SQLite format 3\0" + b"x" * 8000)
    for path in (broken, tmp_path / "none.db"):
        code, said = site.manage(
            node, "litefs_import", str(path), "--database", "default", check=False
        )
        assert code == 1
        assert str(path) in said


def set_targets(cluster, targets):
    for node in cluster.nodes:
        place = ["--dir", cluster.folder, "--node", node.name]
        command = [find_program(), "config", "set", "backup.targets", json.dumps(targets), *place]
        subprocess.run(command, check=True, capture_output=True)


def test_backup_and_restore(migrated, tmp_path):
    node = migrated.cluster.followers()[0]
    code, said = migrated.manage(node, "litefs_backup", check=False)
    assert code == 1
    assert "there is no backup" in said
    (tmp_path / "backup").mkdir()
    url = f"file://{tmp_path}/backup"
    set_targets(migrated.cluster, [{"url": url}])
    connection = node.connect(migrated.database)
    try:
        before = migrated.manage(node, "litefs_backup").split("newest state: ")[1].split(",")[0]
        script = (
            "from django.contrib.auth.models import User; from django.test import Client\n"
            "client = Client(); client.force_login(User.objects.create_superuser('late'))\n"
            "print(client.get('/admin/litefs_django/cluster/').content.decode())\n"
        )
        assert f"<td>{url}</td>" in migrated.manage(node, "shell", "-c", script)
        users = "SELECT username FROM auth_user"
        said = migrated.manage(node, "litefs_restore", "--at", before, "--noinput")
        assert connection.execute(users).fetchall() == []
        migrated.manage(node, "litefs_restore", "--position", said.split()[-1], "--noinput")
        assert connection.execute(users).fetchall() == [("late",)]
        early = ["--at", "2020-01-01T00:00Z", "--file", str(tmp_path / "early.db")]
        code, said = migrated.manage(node, "litefs_restore", *early, check=False)
        assert code == 1
        assert "begins at" in said

        media = node.mount.path / "media"
        media.mkdir()
        (media / "a.txt").write_text("first")
        before = migrated.manage(node, "litefs_backup").split("newest state: ")[1].split(",")[0]
        (media / "a.txt").write_text("second")
        folder = ["litefs_restore", "--path", str(media), "--noinput", "--at"]
        assert "5 media/a.txt" in migrated.manage(node, *folder, before, "--list")
        said = migrated.manage(node, *folder, before)
        assert (media / "a.txt").read_text() == "first"
        migrated.manage(node, *folder, said.split()[-1])
        assert (media / "a.txt").read_text() == "second"
    finally:
        connection.close()
        set_targets(migrated.cluster, None)


def test_admin_page_cache_and_sessions(migrated):
    node = migrated.cluster.followers()[0]
    script = (
        "from django.contrib.auth.models import User; from django.test import Client\n"
        "from django.core.cache import cache\n"
        "user = User.objects.create_superuser('root', password='x'); client = Client()\n"
        "client.force_login(user)\n"
        "print(client.get('/admin/litefs_django/cluster/').content.decode())\n"
        "cache.set('a', 5); print('cached', cache.get('a'))\n"
        "other = User.objects.create_user('staff', is_staff=True); client.force_login(other)\n"
        "print('refused', client.get('/admin/litefs_django/cluster/').status_code)\n"
    )
    said = migrated.manage(node, "shell", "-c", script)
    assert all(f"<td>{name}</td>" in said for name in ("n1", "n2", "n3"))
    assert migrated.database in said
    assert "cached 5" in said
    assert "refused 403" in said
    migrated.cluster.kill(node)
    code, said = migrated.manage(node, "litefs_status", check=False)
    assert code == 1
    assert "no node answers" in said


def test_the_development_node_runs_while_a_process_uses_it(site):
    """`runserver` starts it and is reloaded. Then it ends, while a shell still uses the node."""
    dev = {"DEV": True, "FOLDER": str(site.folder / "dev")}
    reloaded = site.more_settings(
        "import os; open(BASE_DIR / f'server-{os.getpid()}', 'w').close()"
    )
    ready = site.folder / "dev/cluster/ready.json"
    query = "from django.db import connection; connection.cursor().execute('SELECT 1'); print('read', flush=True)"
    with site.served(None, "django", "runserver", "--skip-checks", "{}", **dev) as url:
        (node,) = json.loads(ready.read_text())["nodes"]
        before = set(site.folder.glob("server-[0-9]*"))

        def is_reloaded():
            # The reloader notices only a change after its first look at the file.
            reloaded.touch()
            return set(site.folder.glob("server-[0-9]*")) - before

        wait_for(is_reloaded, 90, "a reload")
        wait_for(lambda: site.is_serving(url), 90, "the new server")
        assert json.loads(ready.read_text())["nodes"][0]["pid"] == node["pid"]
        shell = site.start(
            None, "shell", "-c", f"{query}; input(); {query}", stdin=subprocess.PIPE, **dev
        )
        next(line for line in shell.stdout if line == "read\n")
    said = shell.communicate("\n", timeout=TIMEOUT)
    assert (shell.returncode, said[0]) == (0, "read\n"), said
    wait_for(
        lambda: not ready.exists() and not os.path.ismount(node["mount"]), 60, "the node's end"
    )
