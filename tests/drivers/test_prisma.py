"""Prisma's migrations, which lock the database by `locking_mode=EXCLUSIVE`, while another node writes."""

import os
import shutil
import subprocess

import pytest
from conftest import BETTER_SQLITE3, BUILT, HERE, build

PACKAGES = [
    f"{name}@6.19.0" for name in ("prisma", "@prisma/client", "@prisma/adapter-better-sqlite3")
]
MORE = """
model Post {
  id    Int    @id
  title String
}
"""


@pytest.fixture
def project():
    directory = BUILT / "prisma"
    migration = directory / "migrations" / "20260101000000_init"
    shutil.rmtree(directory / "migrations", ignore_errors=True)
    migration.mkdir(parents=True)
    shutil.copy(HERE / "prisma" / "migration.sql", migration)
    (directory / "migrations" / "migration_lock.toml").write_text('provider = "sqlite"\n')
    for name in ("prisma.config.ts", "schema.prisma"):
        shutil.copy(HERE / "prisma" / name, directory)
    if not (directory / "node_modules").exists():
        # Its own engine is not needed: the adapter has SQLite.
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"]
        build(directory, [*install, *PACKAGES, BETTER_SQLITE3])
        build(directory, ["npm", "rebuild", "better-sqlite3", "--nodedir=/usr"])
    return directory


def test_migrations_beside_a_writer(cluster, db, project):
    node, other = cluster.followers()
    environment = {**os.environ, "DATABASE": f"file:{node.db(db)}", "CHECKPOINT_DISABLE": "1"}

    def migrate(*words):
        command = ["npx", "prisma", "migrate", *words]
        done = subprocess.run(
            command, cwd=project, env=environment, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == 0, done.stdout + done.stderr

    migrate("deploy")
    insert = "INSERT INTO User(name) VALUES (:who || :k)"
    # The process of `migrate dev` lives for a minute after its work and keeps its lock, also on a local disk.
    with cluster.writing(db, other, statement=insert, timeout=120) as (writer,):
        with (project / "schema.prisma").open("a") as schema:
            schema.write(MORE)
        migrate("dev", "--name", "more", "--skip-generate")
        migrate("deploy")
    assert not writer.failures()
    cluster.same(db)
    rows = "SELECT (SELECT count(*) FROM User), (SELECT count(*) FROM Post)"
    assert node.sql(db, rows) == [[len(writer.acknowledged()), 0]]
