"""The system checks: each has an id, and a hint that says what to do."""

import sys

import pytest
from django.core.checks import run_checks
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.test.utils import override_settings

ENGINE = "litefs_django.db.backends.litefs"


def ids():
    found = run_checks(tags=["litefs"])
    assert all(message.hint for message in found)
    return [message.id for message in found]


def test_a_valid_project_passes_all_checks(litefs):
    assert ids() == []
    litefs(MOUNT="/litefs", API=["http://127.0.0.1:8008", "http://10.0.0.2:8008"])
    assert ids() == []


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"MUONT": "/x"}, "did you mean MOUNT?"),
        ({"mount": "/x"}, "did you mean MOUNT?"),
        ({"BUSY_TIMEOUT": -1}, "BUSY_TIMEOUT: "),
        ({"COOKIE_NAME": "a b"}, "COOKIE_NAME: "),
        ({"SYNCHRONOUS": "SOMETIMES"}, "SYNCHRONOUS: "),
        ({"DEV": True, "ENABLED": False}, "contradict"),
    ],
)
def test_invalid_settings_are_reported(litefs, settings, said):
    litefs(**settings)
    found = run_checks(tags=["litefs"])
    assert [message.id for message in found] == ["litefs.E001"]
    assert said in found[0].msg


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")
@pytest.mark.parametrize(
    ("database", "expected"),
    [
        ({"NAME": "/elsewhere/app.db"}, ["litefs.E002"]),
        ({"NAME": "/litefs/app.db"}, []),
        ({"NAME": "site/app.db"}, []),
        ({"NAME": "site/../../app.db"}, ["litefs.E002"]),
        ({"NAME": ":memory:"}, []),
        ({"NAME": "a.db", "OPTIONS": {"init_command": "PRAGMA journal_mode = DELETE"}}, ["litefs.E003"]),
        ({"NAME": "a.db", "OPTIONS": {"init_command": "PRAGMA journal_mode=WAL"}}, []),
        ({"NAME": "a.db", "OPTIONS": {"timeout": 1}}, ["litefs.W001"]),
        ({"NAME": "a.db", "OPTIONS": {"transaction_mode": "deferred"}}, ["litefs.W003"]),
        ({"ENGINE": "django.db.backends.sqlite3", "NAME": "/elsewhere/app.db"}, []),
        ({"ENGINE": "django.db.backends.sqlite3", "NAME": "a.db", "OPTIONS": {"timeout": 1}}, []),
        ({"ENGINE": "django.db.backends.sqlite3", "NAME": "/litefs/a.db", "OPTIONS": {"timeout": 1}}, ["litefs.W001"]),
    ],
)  # fmt: skip
def test_invalid_database_options_are_reported(litefs, database, expected):
    litefs(MOUNT="/litefs")
    with override_settings(
        DATABASES={
            "default": {"ENGINE": ENGINE, **database},
            "b": {"ENGINE": ENGINE, "NAME": "b.db"},
        }
    ):
        assert ids() == expected


def test_missing_or_misplaced_middleware_is_reported(litefs):
    litefs(MOUNT="/litefs")
    with override_settings(MIDDLEWARE=[]):
        assert ids() == ["litefs.W002"]
    ours = "litefs_django.middleware.LitefsMiddleware"
    with override_settings(MIDDLEWARE=["django.middleware.common.CommonMiddleware", ours]):
        assert ids() == ["litefs.W002"]


def test_the_node_is_checked_only_with_deploy(litefs, tmp_path):
    litefs(MOUNT=str(tmp_path), API=f"unix:{tmp_path}/none.sock")
    found = run_checks(tags=["litefs"], include_deployment_checks=True)
    assert "litefs.W004" in [message.id for message in found]
    assert ids() == []


def deployment_ids():
    found = run_checks(tags=["litefs"], include_deployment_checks=True)
    # No node answers here, and Django runs its checks in any order.
    return sorted(message.id for message in found if message.id != "litefs.W004")


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")
@pytest.mark.parametrize(
    ("engine", "name", "media", "expected"),
    [
        (ENGINE, "site/app.db", "{}/mount/site/media", []),
        (ENGINE, "app.db", "", []),
        (ENGINE, "app.db", "{}/link/media", []),
        (ENGINE, "app.db", "{}/mountain", ["litefs.W007"]),
        (ENGINE, ":memory:", "", ["litefs.W006"]),
        ("django.db.backends.sqlite3", "{}/mount/app.db", "", []),
        ("django.db.backends.sqlite3", "app.db", "media", ["litefs.W006", "litefs.W007"]),
    ],
)
def test_a_deployment_keeps_its_data_on_the_mount(litefs, tmp_path, engine, name, media, expected):
    litefs(MOUNT=tmp_path / "mount")
    (tmp_path / "link").symlink_to("mount")
    databases = {"default": {"ENGINE": engine, "NAME": name.format(tmp_path)}}
    with override_settings(DATABASES=databases, MEDIA_ROOT=media.format(tmp_path)):
        assert deployment_ids() == expected
        assert ids() == []


def test_uploads_outside_the_mount_fail_the_check(litefs, tmp_path):
    litefs(MOUNT=tmp_path)
    with override_settings(MEDIA_ROOT="/elsewhere"), pytest.raises(SystemCheckError, match="W007"):
        call_command("check", "--deploy", "--tag", "litefs")


def test_a_deployment_without_a_node_replicates_nothing():
    assert deployment_ids() == ["litefs.W006"]


def test_uploads_in_another_kind_of_storage_need_no_mount(litefs, tmp_path):
    litefs(MOUNT=tmp_path)
    storages = {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
    with override_settings(STORAGES=storages, MEDIA_ROOT="/elsewhere"):
        assert deployment_ids() == []


OTHER_MIGRATE = """
from {}.management.commands import migrate

class Command(migrate.Command):
    def handle(self, *args, **options):
        return "the other command ran"
"""


@pytest.mark.parametrize(
    ("installed", "base", "expected"),
    [
        (["other", "litefs_django"], "django.core", ["litefs.W008"]),
        (["other", "litefs_django"], "litefs_django", []),
        (["litefs_django", "other"], "django.core", []),
        (["litefs_django", "other"], "litefs_django", []),
    ],
)
def test_another_application_has_a_migrate_command(
    litefs, tmp_path, monkeypatch, installed, base, expected
):
    commands = tmp_path / "other/management/commands"
    commands.mkdir(parents=True)
    (commands / "migrate.py").write_text(OTHER_MIGRATE.format(base))
    monkeypatch.syspath_prepend(tmp_path)
    ours = "litefs_django.management.commands.migrate"
    monkeypatch.delitem(sys.modules, ours)
    monkeypatch.delattr(sys.modules[ours.rpartition(".")[0]], "migrate")
    try:
        with override_settings(INSTALLED_APPS=installed):
            assert call_command("migrate") == "the other command ran"
            litefs(MOUNT=tmp_path)
            assert ids() == expected
            assert all(message.is_serious() for message in run_checks(tags=["litefs"]))
    finally:
        for name in [name for name in sys.modules if name.split(".")[0] == "other" or name == ours]:
            del sys.modules[name]


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")
@pytest.mark.parametrize("known_by", ["setting", "mount"])
@pytest.mark.parametrize(
    ("engine", "name", "media", "expected"),
    [
        (ENGINE, "app.db", "", []),
        (ENGINE, "site/app.db", "{}/site/media", ["litefs.E004", "litefs.E005"]),
        (ENGINE, "{}/app.db", "{}", ["litefs.E005"]),
        ("django.db.backends.sqlite3", "{}/site/app.db", "/elsewhere", ["litefs.E004"]),
        ("django.db.backends.sqlite3", "site/app.db", "", []),
    ],
)
def test_litefs_holds_neither_directories_nor_uploads(
    litefs, tmp_path, known_by, engine, name, media, expected
):
    databases = {"default": {"ENGINE": engine, "NAME": name.format(tmp_path)}}
    with override_settings(DATABASES=databases, MEDIA_ROOT=media.format(tmp_path)):
        litefs(MOUNT=tmp_path)
        assert ids() == []
        if known_by == "mount":
            (tmp_path / ".lag").write_text("+000000000\n")
        litefs(MOUNT=tmp_path, ENGINE="litefs" if known_by == "setting" else None)
        assert ids() == expected
        assert all("default engine" in found.hint for found in run_checks(tags=["litefs"]))


def test_with_litefs_no_hint_puts_uploads_on_the_mount(litefs, tmp_path):
    litefs(MOUNT=tmp_path, ENGINE="litefs")
    with override_settings(MEDIA_ROOT="/elsewhere"):
        found = run_checks(tags=["litefs"], include_deployment_checks=True)
    (hint,) = [message.hint for message in found if message.id == "litefs.W007"]
    assert "MEDIA_ROOT" not in hint
    assert "default engine" in hint
