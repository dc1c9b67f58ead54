"""Runs each built-in command of Django and opens each page of the admin, and prints what they gave as JSON.

It runs in the directory of a project. Each command runs in a forked child, so that Django is imported only once.
"""

import getpass
import json
import os
import re
import signal
import socket
import sys
import tempfile
import time
import traceback
import urllib.request
from contextlib import suppress

import django
from django.core.management import execute_from_command_line, get_commands
from django.db import connections

with socket.create_server(("127.0.0.1", 0)) as free:
    ADDRESS = f"127.0.0.1:{free.getsockname()[1]}"

# In this order, each finds what it needs.
COMMANDS = [
    "startproject another", "startapp extra", "check", "makemigrations shop", "migrate", "makemigrations --check",
    "makemigrations shop --empty --name second", "migrate --plan", "migrate shop", "migrate --check", "showmigrations",
    "sqlmigrate shop 0001", "optimizemigration shop 0001", "squashmigrations shop 0002 --noinput", "createcachetable",
    "createsuperuser --noinput --username root --email root@example.org", "changepassword root", "loaddata items.json",
    "dumpdata --format jsonl", "dumpdata --all --natural-foreign --format jsonl", "dumpdata --output all.json",
    "inspectdb", "sqlflush", "sqlsequencereset shop", "flush --noinput", "loaddata all.json", "clearsessions",
    "remove_stale_contenttypes --noinput --include-stale-apps", "dbshell -- .tables", "diffsettings --output unified",
    "shell -v 0 -c print(__import__('shop.models').models.Item.objects.get().name)", "collectstatic --noinput",
    "findstatic admin/css/base.css", "makemessages -l de --ignore static --ignore another", "compilemessages",
    "sendtestemail root@example.org", "test shop", f"runserver --noreload {ADDRESS}",
    f"testserver --noinput --addrport {ADDRESS} items.json",
]  # fmt: skip


def run(command):
    """Returns the exit status and the output of a command, or a page of a server."""
    connections.close_all()
    with tempfile.TemporaryFile("w+") as output:
        child = os.fork()
        if child == 0:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            os._exit(execute(command))
        if ADDRESS in command:
            return served_page(child, output)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        return status, output.read()


def execute(command):
    try:
        execute_from_command_line(["manage.py", *command.split()])
        return 0
    except SystemExit as end:
        return int(bool(end.code))
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        connections.close_all()


def served_page(child, output):
    while os.waitpid(child, os.WNOHANG)[0] == 0:
        with suppress(OSError), socket.create_connection(("127.0.0.1", int(ADDRESS.split(":")[1]))):
            break
        time.sleep(0.05)
    else:
        output.seek(0)
        return 1, output.read()
    try:
        with urllib.request.urlopen(f"http://{ADDRESS}/admin/login/") as page:
            return 0, page.read().decode()
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def admin_paths(patterns, prefix="/admin/"):
    """Yields a path for each URL pattern, with the object 1 wherever it takes one."""
    for entry in patterns:
        text = str(entry.pattern)
        if hasattr(entry, "url_patterns"):
            yield from admin_paths(entry.url_patterns, prefix + text)
        elif labels := re.search(r"<app_label>(.*?)\)", text):
            yield from (f"{prefix}{label}/" for label in labels[1].split("|"))
        elif "(?P" not in text:
            yield prefix + re.sub("<.*?>", "1", text)


def pages():
    from django.contrib import admin
    from django.contrib.auth.models import Group, User
    from django.test import Client

    Group.objects.create(name="editors")
    client = Client(raise_request_exception=False, SERVER_NAME="localhost")
    client.force_login(User.objects.get())
    found = {}
    # Logging out comes last.
    for path in sorted(admin_paths(admin.site.get_urls()), key=lambda path: "logout" in path):
        response = client.get(path)
        found[path] = response.status_code, response.content.decode()
    return found


def main():
    os.environ["DJANGO_SUPERUSER_PASSWORD"] = "a long enough password"
    getpass.getpass = lambda *_, **__: "another long password"
    django.setup()
    built_in = {name for name in get_commands() if not name.startswith("litefs_")}
    assert built_in == {command.split()[0] for command in COMMANDS}, built_in
    commands = {command.replace(ADDRESS, "ADDRESS"): run(command) for command in COMMANDS}
    print(json.dumps({"commands": commands, "pages": pages()}))


if __name__ == "__main__":
    main()
