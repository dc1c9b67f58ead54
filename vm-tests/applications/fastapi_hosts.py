# machines: n1 n2 n3 n4
# engines: embedded
# wants: docker fastapi
# follows: hosts
# The page on FastAPI on three hosts, with a good and a failing migration while a client writes.
PAGE = "fastapi-on-three-hosts.md"
DATABASE = "api/volumes/data/app.db"


def add_revision(number, statements):
    text = f"from alembic import op\nrevision, down_revision = '000{number}', '000{number - 1}'\n"
    text += "def upgrade():\n" + "".join(f"    op.execute({it!r})\n" for it in statements)
    put(n4, f"{EXAMPLES}/api/migrations/versions/000{number}.py", text)


prepare_hosts(n1)
form(*HOSTS)

with subtest("it is added"):
    files = ["api/app.py", "api/migrations/env.py", "api/compose.yaml"]
    for block, file in zip(blocks_of(PAGE, "Prepare the project"), files, strict=True):
        is_shown(block, file)
    (language, adding), trial = blocks_of(PAGE, "Add it")
    # The pauses of a busy machine must not end a lease.
    follow((language, adding.replace("--yes", "--lease 10s --yes")))
    until_on_all(n2, "api")
    follow(trial)

keep_writing(f"--request POST http://{ADDRESS}/notes?text=$n")

with subtest("a deploy migrates"):
    add_revision(2, ["alter table notes add column author"])
    follow(*blocks_of(PAGE, "Deploy"))

with subtest("a migration that fails changes nothing"):
    add_revision(3, ["create table half(done)", "nonsense"])
    t.assertIn("its release command has failed", follow(*blocks_of(PAGE, "Deploy"), fails=True))
    until_on_all(n2, "api")
    t.assertEqual(sql(n1, "select * from alembic_version", DATABASE), "0002")
    t.assertNotIn("half", sql(n1, ".tables", DATABASE))

written, failed = stop_writing()
t.assertEqual(failed, [])
stored_once(n3, DATABASE, "select text from notes", written)
