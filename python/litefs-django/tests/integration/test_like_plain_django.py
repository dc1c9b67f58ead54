"""Django's commands and its admin give the same results in a project with our packages as in one without them.

The intended differences are in docs/applications/django.md: lines about the application `litefs_django`, and its page.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.processes import TIMEOUT_FACTOR

FILES = {
    "shop/__init__.py": "",
    "shop/locale/.keep": "",
    "shop/models.py": """
from django.db import models
from django.utils.translation import gettext_lazy

class Item(models.Model):
    name = models.CharField(gettext_lazy("name"), max_length=20)
    picture = models.FileField(blank=True)
""",
    "shop/admin.py": "from django.contrib import admin\nfrom shop.models import Item\nadmin.site.register(Item)",
    "shop/tests.py": """
from django.test import TransactionTestCase
from shop.models import Item

class Items(TransactionTestCase):
    serialized_rollback = True

    def test_it(self):
        self.assertEqual(Item.objects.create().pk, 1)
""",
    "items.json": '[{"model": "shop.item", "pk": 1, "fields": {"name": "a chair"}}]',
}
PLAIN = """
INSTALLED_APPS += ["shop"]
SECRET_KEY, STATIC_ROOT = "k", BASE_DIR / "static"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cached"}}
if "MAILERS" in globals():
    MAILERS = {"default": {"BACKEND": "django.core.mail.backends.dummy.EmailBackend"}}
else:
    EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
"""
OURS = """
DATABASES = {{"default": {{"ENGINE": "litefs_django.db.backends.litefs", "NAME": "survey/db.sqlite3"}}}}
INSTALLED_APPS += ["litefs_django"]
MIDDLEWARE.insert(0, "litefs_django.middleware.LitefsMiddleware")
LITEFS = {!r}
"""
# What differs between any two runs: times, and random tokens, keys and salts.
VARYING = re.compile(
    r"\d{4}-\d\d-\d\d[T ][\d:.]+Z?|\d\d:\d\d:\d\d|in [\d.]+s|\b[A-Za-z0-9]{64}\b|md5\$[^\"]+|\w+\*{6,}"
)
# The rows of our content type and permission, and the settings that we add to.
ABOUT_US = re.compile(r"litefs|view_cluster|^[-+] (DATABASES|INSTALLED_APPS|MIDDLEWARE)", re.I)


def survey(folder, settings):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), *sys.path[1:]])}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    # `sqlflush` lists the tables in the order of a set.
    environment["PYTHONHASHSEED"] = "0"

    def run(*command):
        done = subprocess.run(
            [sys.executable, *command], cwd=folder, env=environment, capture_output=True, text=True,
            timeout=300 * TIMEOUT_FACTOR, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    run("-m", "django", "startproject", "mysite", ".")
    with open(folder / "mysite/settings.py", "a") as file:
        file.write(settings)
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    return json.loads(run(Path(__file__).with_name("survey.py")).replace(str(folder), "PROJECT"))


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return survey(tmp_path_factory.mktemp("plain"), PLAIN)


def lines(text):
    return [line.strip() for line in VARYING.sub("", text).splitlines()]


def command_lines(text):
    # These lines list or count ours among others.
    text = text.replace(" litefs_django,", "")
    text = re.sub(r"litefs_django\n \[X\] 0001_initial\n", "", text)
    text = re.sub(r"Installed \d\d+ object", "Installed all objects", text)
    return [line for line in lines(text) if not ABOUT_US.search(line)]


@pytest.mark.slow
@pytest.mark.parametrize("enabled", [True, False])
def test_commands_and_admin_pages_agree(plain, litefs_cluster, tmp_path, enabled):
    node = litefs_cluster.followers()[0]
    on_node = {"MOUNT": str(node.mount.path), "API": node.socket}
    ours = survey(tmp_path, PLAIN + OURS.format(on_node if enabled else {"ENABLED": False}))
    for command, (status, output) in plain["commands"].items():
        # Without gettext, these two fail in both projects.
        assert status == 0 or "GNU gettext" in output, f"{command}: {output}"
        our_status, our_output = ours["commands"][command]
        assert (our_status, command_lines(our_output)) == (status, command_lines(output)), command
    assert len(plain["pages"]) > 20
    for path, (status, page) in plain["pages"].items():
        our_status, our_page = ours["pages"].pop(path)
        assert our_status == status < 500, path
        # Our page adds to the navigation and to the list of permissions, and takes nothing away.
        remaining = iter(lines(our_page))
        assert [line for line in lines(page) if line not in remaining] == [], path
    assert ours["pages"]["/admin/litefs_django/cluster/"][0] == 200
    assert all(
        "litefs_django" in path and status < 500 for path, (status, _) in ours["pages"].items()
    )
