"""one-instance: Gitea and PocketBase run under guards, and their machine loses its power. The client only knows the
floating address."""

import base64
import http.client
import os
import pwd
import shutil
import tempfile
from pathlib import Path

import pytest
from failover import GITEA_CONFIG, START, program

from harness import LONG, PROGRAM, ROOT, run, wait_for
from harness.api import try_request
from harness.guards import status_of
from harness.isolation import installing
from harness.processes import TIMEOUT_FACTOR
from harness.programs import POCKETBASE
from harness.site import ADDRESS, PORT, TO, Site

USER, MAIL, PASSWORD = "ada", "ada@example.org", "a-password-of-the-tests"


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path, PROGRAM)
    try:
        yield site.start()
    finally:
        site.clear()


@pytest.fixture
def local():
    """A directory outside the mount that all users can reach."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        os.mkdir(f"{directory}/app")
        yield Path(directory)


def ask(site, path, body=None, **headers):
    """The answer at the floating address, or None."""

    def request():
        connection = http.client.HTTPConnection(
            ADDRESS, PORT, timeout=LONG * TIMEOUT_FACTOR if body else 2
        )
        headers["Content-Type"] = "application/json"
        return try_request(connection, path, "GET" if body is None else "POST", body, headers)

    code, answer = site.call(request)
    return answer if code in (200, 201) else None


def run_everywhere(site, health, local, script):
    """As on real machines, the application's directory has the same path on each: `local`/app."""
    bind = f'mount --bind "$LITEFS_PY_APP_DATA" {local}/app; cd {local}/app; {script}'
    for machine in site.nodes:
        command = ["unshare", "--mount", "sh", "-ec", bind]
        # A confined command cannot mount.
        options = ["--health", f"http://127.0.0.1:{TO}{health}", "--local", "/"]
        site.guard(machine, "app", *options, command=command).start()
    wait_for(lambda: ask(site, health), START, "the first answer")


def lose_machine(site, health):
    holder = site.node(status_of(site.leader(), "app")["node"])
    holder.power_off()
    wait_for(lambda: ask(site, health), START, "an answer from another machine")
    assert status_of(site.leader(), "app")["node"] != holder.name


def test_gitea_survives_the_loss_of_its_machine(site, local, tmp_path):
    gitea, account = shutil.copy(program("gitea"), local), pwd.getpwnam("nobody")
    config = GITEA_CONFIG.format(account=account.pw_name, port=TO, address=f"{ADDRESS}:{PORT}")
    (local / "app.ini").write_text(config)
    gitea = (
        f"setpriv --reuid {account.pw_uid} --regid {account.pw_gid} --clear-groups "
        f"env HOME=$PWD USER=nobody GITEA_WORK_DIR=$PWD GITEA_CUSTOM=$PWD/custom {gitea} --config $PWD/app.ini"
    )
    install = f"cp ../app.ini .; chown -R nobody .; {gitea} migrate; "
    install += (
        f"{gitea} admin user create --admin --username {USER} --password {PASSWORD} --email {MAIL}"
    )
    run_everywhere(
        site, "/api/healthz", local, f"if [ ! -e app.ini ]; then {install}; fi; exec {gitea} web"
    )
    login = {"Authorization": "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}
    assert ask(
        site,
        "/api/v1/user/repos",
        {"name": "notes", "auto_init": True, "default_branch": "main"},
        **login,
    )
    issues, url = (
        f"/api/v1/repos/{USER}/notes/issues",
        f"http://{USER}:{PASSWORD}@{ADDRESS}:{PORT}/{USER}/notes.git",
    )

    def git(*words, directory="clone"):
        (tmp_path / directory).mkdir(exist_ok=True)
        author = ["-c", "user.name=Ada", "-c", f"user.email={MAIL}"]
        return run(
            *site.network.inside("client"), "git", *author, *words, cwd=tmp_path / directory
        ).stdout

    def work(title):
        (tmp_path / "clone" / title).write_bytes(os.urandom(200_000))
        for words in (["add", "."], ["commit", "--message", title], ["push", "origin", "main"]):
            git(*words)
        assert ask(site, issues, {"title": title}, **login)

    git("clone", url, ".")
    work("before")
    lose_machine(site, "/api/healthz")
    work("after")
    git("clone", url, ".", directory="again")
    assert git("log", "--format=%s", "-2", directory="again").split() == ["after", "before"]
    assert {issue["title"] for issue in wait_for(lambda: ask(site, issues, **login))} == {
        "before",
        "after",
    }


def test_pocketbase_survives_the_loss_of_its_machine(site, local):
    built = ROOT / "target" / "drivers" / "pocketbase"
    with installing(built):
        run("go", "install", POCKETBASE, env={**os.environ, "GOBIN": str(built)}, deadline=1200)
    base = f"{built}/base --dir $PWD/data"
    script = f"[ -e data ] || {base} superuser upsert {MAIL} {PASSWORD}; exec {base} serve --http 127.0.0.1:{TO}"
    run_everywhere(site, "/api/health", local, script)
    user = {"identity": MAIL, "password": PASSWORD}
    login = {
        "Authorization": ask(site, "/api/collections/_superusers/auth-with-password", user)["token"]
    }
    assert ask(
        site,
        "/api/collections",
        {"name": "notes", "fields": [{"name": "text", "type": "text"}]},
        **login,
    )
    notes = "/api/collections/notes/records"
    assert ask(site, notes, {"text": "before"}, **login)
    lose_machine(site, "/api/health")
    assert ask(site, notes, {"text": "after"}, **login)
    assert {one["text"] for one in wait_for(lambda: ask(site, notes, **login))["items"]} == {
        "before",
        "after",
    }
