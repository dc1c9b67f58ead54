"""`manage.py litefs_serve` says to the program what LITEFS says. vm-tests/applications/example.py runs both."""

import os
import subprocess
import sys

import pytest
from django.core.management import CommandError, call_command
from django.test.utils import override_settings

SERVER = ["--", "gunicorn", "--bind", ":8000"]
MANAGE = f"{sys.executable} -u manage.py"
CHECK = "check --deploy --tag=litefs"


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
        USER="app", NODE_SETTINGS="/n.yml", MOUNT="/m", HEALTH_URL="http://h/",
    )  # fmt: skip
    assert serve("--no-migrate", *SERVER) == [
        "serve", "--peers=n1=10.0.0.1,n2=b.example", "--name=n2", "--secret-file=/s", "--engine=litefs",
        "--user=app", "--settings=/n.yml", "--mount=/m", "--health=http://h/",
        f"--migrate={MANAGE} {CHECK}", f"--migrate-unless={MANAGE} {CHECK}", *SERVER,
    ]  # fmt: skip


@pytest.mark.parametrize("script", [("-u", "manage.py"), ("-m", "django")])
def test_the_migration_runs_as_this_command_was_started(litefs, serve, script):
    litefs(PEERS=["n1", "n2"])
    migrate = f"{sys.executable} {' '.join(script)} migrate --noinput --database=default"
    check = f"{sys.executable} {' '.join(script)} {CHECK}"
    assert serve(*SERVER, started=("python", *script)) == [
        "serve", "--peers=n1,n2", "--mount=/litefs", f"--migrate={check} && {migrate}",
        f"--migrate-unless={migrate} --check 2>/dev/null && {check}", *SERVER,
    ]  # fmt: skip


@pytest.mark.parametrize("settings", [{"DEV": True}, {"ENABLED": False}])
def test_a_laptop_needs_no_cluster(litefs, serve, settings):
    litefs(**settings)
    with pytest.raises(CommandError, match="start the server itself"):
        serve(*SERVER)


def test_set_up_commands_follow_the_migration_at_each_start(litefs, serve):
    litefs(PEERS=["n1"])
    words = serve("--setup=createcachetable", "--setup=loaddata 'a b; c'", *SERVER)
    commands = [
        CHECK,
        "migrate --noinput --database=default",
        "createcachetable",
        "loaddata 'a b; c'",
    ]
    assert words[3:] == ["--migrate=" + " && ".join(f"{MANAGE} {one}" for one in commands), *SERVER]


def test_the_check_before_the_server_refuses_uploads_outside_the_mount(litefs):
    litefs(PEERS=["n1", "n2"])
    with override_settings(MEDIA_ROOT="/litefs/media"):
        call_command(*CHECK.split())
    with override_settings(MEDIA_ROOT="/app/media"):
        with pytest.raises(CommandError, match=r"W007\) uploads in /app/media"):
            call_command(*CHECK.split())
        with override_settings(SILENCED_SYSTEM_CHECKS=["litefs.W007"]):
            call_command(*CHECK.split())


def test_the_node_starts_before_the_other_applications_are_imported(tmp_path):
    (tmp_path / "queue_on_mount.py").write_text("open('/litefs/not-mounted/queue.db')")
    (tmp_path / "site_settings.py").write_text(
        "INSTALLED_APPS = ['litefs_django', 'queue_on_mount']\n"
        "DATABASES = {'default': {'ENGINE': 'litefs_django.db.backends.litefs', 'NAME': 'a.db'}}\n"
        "LITEFS = {'PEERS': ['n1']}\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "django", "litefs_serve", "--settings=site_settings", *SERVER],
        cwd=tmp_path, env=os.environ | {"LITEFS_PY": "/bin/echo"}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout.startswith("serve --peers=n1 "), done.stderr
