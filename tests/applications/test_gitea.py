"""Gitea has its settings, its SQLite database, its queues and its Git repositories on the mount. It learns of a push,
and checks it, by hooks in the repository, which Git skips if it cannot execute them."""

import base64
import os
import pwd
import shutil

import pytest
from failover import GITEA_CONFIG, START, program

from harness import run

USER, PASSWORD = "ada", "a-password-of-the-tests"
REPOSITORY = f"/repos/{USER}/notes"
# Gitea does not run as root.
ACCOUNT = pwd.getpwnam("nobody")


class Gitea:
    """A new Gitea with one user and one repository, and that user's clone outside the mount."""

    def __init__(self, site, clone):
        self.site, self.clone = site, clone
        self.url = f"http://{USER}:{PASSWORD}@127.0.0.1:{site.port}/{USER}/notes.git"
        # The copy is where the account can reach it.
        self.program = shutil.copy(program("gitea"), site.local)
        environment = {"PATH": os.defpath, "HOME": str(site.directory), "USER": ACCOUNT.pw_name}
        environment["GITEA_WORK_DIR"] = str(site.directory)
        environment["GITEA_CUSTOM"] = str(site.directory / "custom")
        self.options = {"user": ACCOUNT.pw_uid, "group": ACCOUNT.pw_gid, "extra_groups": []}
        self.options |= {"env": environment, "cwd": site.local}
        self.config = site.directory / "app.ini"

    def install(self):
        draft = self.site.local / "app.ini"
        port = self.site.port
        draft.write_text(
            GITEA_CONFIG.format(account=ACCOUNT.pw_name, port=port, address=f"127.0.0.1:{port}")
        )
        run("cp", draft, self.config)
        run("chown", "-R", f"{ACCOUNT.pw_uid}:{ACCOUNT.pw_gid}", self.site.directory)
        user = ["--username", USER, "--password", PASSWORD, "--email", "ada@example.org"]
        for words in (["migrate"], ["admin", "user", "create", "--admin", *user]):
            run(self.program, "--config", self.config, *words, deadline=START, **self.options)
        self.start()
        self.ask("/user/repos", {"name": "notes", "auto_init": True, "default_branch": "main"})
        self.clone.mkdir()
        self.git("clone", self.url, ".")

    def start(self):
        command = [self.program, "--config", self.config, "web"]
        self.site.start(*command, ready="/api/healthz", **self.options)

    def ask(self, path, body=None):
        login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        return self.site.ask(f"/api/v1{path}", body, Authorization=f"Basic {login}")

    def git(self, *words, check=True):
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        author = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org"]
        return run("git", *author, *words, cwd=self.clone, env=environment, check=check)

    def commit(self):
        """Returns the hash of a new commit with a new file."""
        (self.clone / os.urandom(8).hex()).write_bytes(os.urandom(200_000))
        self.git("add", ".")
        self.git("commit", "--message", "Add a file")
        return self.git("rev-parse", "HEAD").stdout.strip()

    def head(self):
        return self.git("ls-remote", "origin", "refs/heads/main").stdout.split()[0]

    def work(self, title):
        """Pushes a commit and opens an issue. Returns the hash of the commit."""
        commit = self.commit()
        self.git("push", "origin", "main")
        self.ask(f"{REPOSITORY}/issues", {"title": title})
        return commit

    def titles(self):
        return {issue["title"] for issue in self.ask(f"{REPOSITORY}/issues")}


@pytest.fixture
def gitea(site, tmp_path):
    gitea = Gitea(site, tmp_path / "clone")
    gitea.install()
    return gitea


def test_gitea_refuses_a_push_to_a_protected_branch(gitea):
    """programs-run: the hooks on the mount are executed, so they refuse one push and announce the other."""
    gitea.ask(f"{REPOSITORY}/branch_protections", {"rule_name": "main", "enable_push": False})
    before, commit = gitea.head(), gitea.commit()
    pushed = gitea.git("push", "origin", "main", check=False)
    assert pushed.returncode and "protected branch" in pushed.stderr, pushed.stderr
    assert gitea.head() == before
    gitea.git("push", "origin", "main:proposal")
    assert gitea.ask(f"{REPOSITORY}/branches/proposal")["commit"]["id"] == commit


def test_gitea_fails_over_to_another_node(site, gitea, tmp_path):
    """written-back: every push and every issue that was acknowledged 5 s before the loss is still there."""
    titles = {f"Before the loss {number}" for number in range(5)}
    commits = [gitea.work(title) for title in sorted(titles)]
    site.lose_machine()
    gitea.start()
    assert gitea.titles() == titles
    assert gitea.head() == commits[-1]
    # A clone reads every object, and checks its hash.
    gitea.git("clone", gitea.url, tmp_path / "again")

    last = gitea.work("After the loss")
    assert gitea.head() == last
    assert gitea.titles() == titles | {"After the loss"}
