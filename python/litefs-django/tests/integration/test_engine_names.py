"""A project may name our engine or Django's own, and django-dbbackup restores with either."""

import json
from contextlib import closing

import pytest

from harness.processes import TIMEOUT_FACTOR

OURS = "litefs_django.db.backends.litefs"
DJANGOS = "django.db.backends.sqlite3"

DESCRIBE = """
import json
from concurrent.futures import ThreadPoolExecutor
from django.db import connections

def describe():
    return {one.alias: [one.settings_dict["ENGINE"], getattr(one, "litefs_name", None)] for one in connections.all()}

assert ThreadPoolExecutor().submit(describe).result() == describe()
print(json.dumps(describe()))
"""

BACK_UP_AND_RESTORE = """
from django.core.management import call_command
from notes.models import Note

Note.objects.bulk_create([Note(id=1, text="changed"), Note(id=2, text="deleted")])
call_command("dbbackup", verbosity=0)
Note.objects.filter(id=1).update(text="x")
Note.objects.filter(id=2).delete()
Note.objects.create(text="added")
call_command("dbrestore", interactive=False, verbosity=0)
"""


def run(site, node, code):
    (site.folder / "script.py").write_text(code)
    return site.manage(node, "shell", "--verbosity", "0", "--command", "import script")


def test_djangos_engine_becomes_ours_for_the_databases_on_the_mount(site):
    node = site.cluster.followers()[0]
    (site.folder / "link").symlink_to(node.mount.path)
    names = {
        "default": str(node.mount.file(site.database)),
        "linked": str(site.folder / "link/site/linked.db"),
        "local": str(site.folder / "local.db"),
        "relative": "relative.db",
    }
    databases = {alias: {"ENGINE": DJANGOS, "NAME": name} for alias, name in names.items()}
    # This application makes a connection before ours is loaded.
    (site.folder / "early.py").write_text("from django.db import connection\nconnection.vendor\n")
    site.more_settings(f"DATABASES = {databases!r}\nINSTALLED_APPS.insert(0, 'early')")
    assert json.loads(run(site, node, DESCRIBE)) == {
        "default": [DJANGOS, site.database],
        "linked": [DJANGOS, "site/linked.db"],
        "local": [DJANGOS, None],
        "relative": [DJANGOS, None],
    }


@pytest.mark.parametrize("engine", [OURS, DJANGOS])
def test_dbbackup_restores_exactly_the_rows_of_its_backup(migrated, engine):
    node, other = migrated.cluster.followers()
    name = migrated.database if engine == OURS else str(node.mount.file(migrated.database))
    storage = {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": str(migrated.folder / "backups")},
    }
    migrated.more_settings(
        f"DATABASES['default'].update(ENGINE={engine!r}, NAME={name!r})\n"
        f"INSTALLED_APPS.insert(0, 'dbbackup')\nSTORAGES = {{'dbbackup': {storage!r}}}"
    )
    with closing(other.connect(migrated.database)) as connection:
        run(migrated, node, BACK_UP_AND_RESTORE)
        other.client.barrier(10 * TIMEOUT_FACTOR)
        rows = connection.execute("SELECT text FROM notes_note ORDER BY id").fetchall()
    assert rows == [("changed",), ("deleted",)]
