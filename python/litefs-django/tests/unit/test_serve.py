"""`manage.py litefs_serve` says to the program what LITEFS says. vm-tests/applications/example.py runs both."""

import os
import sys

import pytest
from django.core.management import CommandError, call_command
from django.test.utils import override_settings

SERVER = ["--", "gunicorn", "--bind", ":8000"]


@pytest.fixture
def serve(monkeypatch):
    """Returns the words that the process would be replaced with, after the program."""

    def run(*arguments, started=("python", "-u", "manage.py")):
        words = []
        monkeypatch.setenv("LITEFS_PY", sys.executable)
        monkeypatch.setattr(os, "execv", lambda _, given: words.extend(given))
        monkeypatch.setattr(sys, "argv", ["script", "litefs_serve", *arguments])
        monkeypatch.setattr(sys, "orig_argv", [*started, "litefs_serve", *arguments])
        call_command("litefs_serve", *arguments)
        return words[1:]

    return run


def test_each_setting_becomes_an_option(litefs, serve):
    litefs(
        PEERS={"n1": "10.0.0.1", "n2": "b.example"}, NODE="n2", CLUSTER_SECRET_FILE="/s", ENGINE="litefs",
        USER="app", NODE_SETTINGS="/n.yml", MOUNT="/m",
    )  # fmt: skip
    assert serve("--no-migrate", *SERVER) == [
        "serve", "--peers=n1=10.0.0.1,n2=b.example", "--name=n2", "--secret-file=/s", "--engine=litefs",
        "--user=app", "--settings=/n.yml", "--mount=/m", *SERVER,
    ]  # fmt: skip


@pytest.mark.parametrize("script", [("-u", "manage.py"), ("-m", "django")])
def test_the_migration_runs_as_this_command_was_started(litefs, serve, script):
    litefs(PEERS=["n1", "n2"])
    migrate = f"{sys.executable} {' '.join(script)} migrate --noinput --database=default"
    assert serve(*SERVER, started=("python", *script)) == [
        "serve", "--peers=n1,n2", "--mount=/litefs", f"--migrate={migrate}",
        f"--migrate-unless={migrate} --check 2>/dev/null", *SERVER,
    ]  # fmt: skip


@pytest.mark.parametrize("settings", [{"DEV": True}, {"ENABLED": False}])
def test_a_laptop_needs_no_cluster(litefs, serve, settings):
    litefs(**settings)
    with pytest.raises(CommandError, match="start the server itself"):
        serve(*SERVER)


def test_uploads_outside_the_mount_are_refused(litefs, serve):
    litefs(PEERS=["n1", "n2"])
    with override_settings(MEDIA_ROOT="/litefs/media"):
        assert serve(*SERVER)
    with override_settings(MEDIA_ROOT="/app/media"):
        with pytest.raises(CommandError, match=r"W007\) uploads in /app/media"):
            serve(*SERVER)
        with override_settings(SILENCED_SYSTEM_CHECKS=["litefs.W007"]):
            assert serve(*SERVER)
