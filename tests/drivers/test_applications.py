"""Follows docs/applications/every-machine.md literally, on three machines. The first node is killed and restarted
while each application runs, and a second node reads what it wrote."""

import json
import os
import sys

import pytest
from conftest import BUILT, HERE, build

from harness import end_process, wait_for
from harness.backups import LITESTREAMS, litestream
from harness.manual import blocks
from harness.places import three_places
from harness.programs import POCKETBASE

WAGTAIL = "wagtail==8.1.1"

FIRST_POCKETBASE, NEXT_POCKETBASE, SITE, REPLICATE, RESTORE = (
    block.text for block in blocks("docs/applications/every-machine.md") if block.language == "sh"
)


@pytest.fixture
def places(tmp_path):
    with three_places(tmp_path) as places:
        n1 = places["n1"]
        for place in places.values():
            how = "init --cluster app"
            if place is not n1:
                token = n1.sh("litefs-py token create").stdout.strip()
                how = f"join {token} --server {n1.address}:4321"
            place.sh(f"litefs-py {how} --name {place.name} --address {place.address}:4321")
            place.start()
        wait_for(lambda: "learner" not in n1.sh("litefs-py member list").stdout, 30, "3 voters")
        yield list(places.values())


@pytest.fixture
def serve(places):
    """Runs a block whose last line is a server."""
    running = []

    def serve(place, text):
        *first, last = text.splitlines()
        script = place.directory / f"block-{len(running)}"
        script.write_text("\n".join([*first, f"exec {last}"]))
        running.append(place.begin(f"sh -e {script}"))
        return running[-1]

    yield serve
    for process in running:
        kill(process)


def kill(process):
    process.kill()
    end_process(process)


def lose(place, application):
    kill(application)
    kill(place.process)


def curl(place, url, options=""):
    """Returns the body, which is empty after an error."""
    return place.sh(f"curl -sf --noproxy '*' {options} '127.0.0.1:{url}' || true").stdout


def test_pocketbase(places, serve, monkeypatch):
    monkeypatch.setenv("GOBIN", str(BUILT / "pocketbase"))
    build(HERE, ["go", "install", POCKETBASE])
    for place in places:
        (place.directory / "bin" / "pocketbase").symlink_to(BUILT / "pocketbase" / "base")
    n1, n2, _ = places
    login = ""

    def ask(place, path, options=""):
        return curl(place, f"8090/api/{path}", f"{login} {options}")

    def post(place, path, **body):
        return ask(place, path, f"--json '{json.dumps(body)}'")

    def start(place, text):
        process = serve(place, text)
        wait_for(lambda: ask(place, "health"), 60, "PocketBase")
        return process

    def upload(place):
        text = os.urandom(200_000).hex()
        (place.directory / "work" / "upload.txt").write_text(text)
        assert ask(place, "collections/notes/records", "-F file=@upload.txt")
        return text

    def uploads(place):
        place.sh("litefs-py barrier")
        records = json.loads(ask(place, "collections/notes/records") or "{}").get("items", [])
        return {ask(place, f"files/notes/{one['id']}/{one['file']}") for one in records}

    first = start(n1, FIRST_POCKETBASE)
    user = {"identity": "admin@example.org", "password": "a-long-password"}
    token = json.loads(post(n1, "collections/_superusers/auth-with-password", **user))["token"]
    login = f"-H 'Authorization: {token}'"
    assert post(n1, "collections", name="notes", fields=[{"name": "file", "type": "file"}])
    second = start(n2, NEXT_POCKETBASE)
    early = upload(n1)
    assert uploads(n2) == {early}
    post(n1, "backups", name="early.zip")
    assert "early.zip" in ask(n1, "backups")

    lose(n1, first)
    late = upload(n2)
    n1.start()
    start(n1, NEXT_POCKETBASE)
    assert uploads(n1) == {early, late}

    kill(second)
    post(n1, "backups/early.zip/restore")
    wait_for(lambda: uploads(n1) == {early}, 20, "PocketBase's restore")
    start(n2, NEXT_POCKETBASE)
    assert uploads(n2) == {early}


ADD_IMAGE = """
import io, os, PIL.Image
from django.core.files.images import ImageFile
from wagtail.images.models import Image
png = io.BytesIO()
PIL.Image.frombytes("L", (600, 400), os.urandom(240_000)).save(png, "PNG")
Image.objects.create(title="noise", file=ImageFile(png, "noise.png")).get_rendition("width-100")
"""
LIST_MEDIA = """
from wagtail.images.models import Image, Rendition
print(*(one.file.url for kind in (Image, Rendition) for one in kind.objects.all()))
"""


def test_wagtail(places, serve, monkeypatch):
    tools = BUILT / "wagtail" / "bin"
    build(HERE, [sys.executable, "-m", "venv", tools.parent], [tools / "pip", "install", WAGTAIL])
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    n1, n2, _ = places

    def python(place, code):
        return place.sh(f"python /var/lib/app/manage.py shell -v 0 -c '{code}'").stdout

    def media(place):
        """The hash of each file that the database names, as the site serves it."""
        wait_for(lambda: "Wagtail" in curl(place, "8000/"), 180, "the home page")
        place.sh("litefs-py barrier")
        get = "curl -sf --noproxy '*' -o got 127.0.0.1:8000{}; sha256sum got"
        return {place.sh(get.format(url)).stdout for url in python(place, LIST_MEDIA).split()}

    first, _ = serve(n1, SITE), serve(n2, SITE)
    assert media(n1) == set()
    python(n1, ADD_IMAGE)
    early = media(n1)
    lose(n1, first)
    assert len(early) == 2 and media(n2) == early
    python(n2, ADD_IMAGE)
    n1.start()
    serve(n1, f"cd /var/lib/app\n{SITE.splitlines()[-1]}")
    assert early < media(n1) == media(n2)


def test_litestream(places, serve):
    program = litestream(LITESTREAMS[-1])
    for place in places:
        (place.directory / "bin" / "litestream").symlink_to(program)
    n1, n2, n3 = places
    count = "sqlite3 /var/lib/app/shop.db 'select count(*) from orders'"

    def until_restored(rows):
        script = f"rm -f /var/lib/app/*; {RESTORE.strip()} >&2 && {count} || true"
        wait_for(lambda: n3.sh(script).stdout == f"{rows}\n", 45, f"{rows} rows in the copy")

    def order(place):
        place.sh(
            "sqlite3 -cmd '.timeout 9000' /litefs/shop/shop.db 'insert into orders values (1)'"
        )

    first = serve(n1, REPLICATE)
    until_restored(0)
    serve(n2, REPLICATE)
    order(n3)
    until_restored(1)
    lose(n1, first)
    order(n3)
    until_restored(2)
    n1.start()
    order(n1)
    until_restored(3)
