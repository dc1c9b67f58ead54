# machines: n1 n2 n3 n4
# engines: embedded
# wants: docker django
# follows: hosts
# The page on Django on three hosts: its six steps, a deploy with a migration while a client writes, and the loss of a host.
PAGE = "django-on-three-hosts.md"
DATABASE = "guestbook/volumes/data/db.sqlite3"
NOTES = f"https://{SITE}/notes"

prepare_hosts(n1)

with subtest("the six steps"):
    is_shown(*blocks_of(PAGE, "1. Put the data into one directory"), "guestbook/mysite/settings.py")
    is_shown(*blocks_of(PAGE, "2. Describe the containers"), "guestbook/compose.yaml")
    is_shown(*blocks_of(PAGE, "4. Describe the cluster"), "cluster.yml")
    trial = seed_the_hosts()
    active = until_on_all(n2, "guestbook", timeout=600)
    follow(trial)
    n4.wait_until_succeeds(f"{CURL} {NOTES} | grep 'hello (.* bytes)'", timeout=60)
    for host in HOSTS:
        own = CURL.replace(ADDRESS, address(host))
        n4.succeed(f"{own} {NOTES}/1/attachment | cmp - {EXAMPLES}/cluster.yml")
    t.assertEqual((hosts_with("worker"), hosts_with("scheduler")), (HOSTS, [active]))
    n2.wait_until_succeeds("litefs-py status | grep -x 'safety: safe'", timeout=90)

with subtest("no request fails in a deploy with a migration"):
    add_migration(
        "notes",
        "0002_author",
        "0001_initial",
        "migrations.AddField('note', 'author', models.TextField(db_default=''))",
    )
    keep_writing(f"--data text=$n {NOTES}")
    t.assertIn("the restore point before-guestbook-2", follow(blocks_of(PAGE, "Deploy")[0]))
    written, failed = stop_writing()
    t.assertEqual(failed, [])
    t.assertEqual(
        said(n2, "litefs-py app logs guestbook --lines 1000").count("Applying notes.0002"), 1
    )
    t.assertEqual((until_on_all(n2, "guestbook"), hosts_with("scheduler")), (active, [active]))

with subtest("the address and the scheduler leave a host that has lost its power"):
    others = [host for host in HOSTS if host is not active]
    keep_writing(f"--max-time 5 --data text=$n {NOTES}")
    active.crash()
    n4.wait_until_succeeds(
        f"{CURL} --fail --max-time 5 --data text=$(date +%s%N) {NOTES}", timeout=90
    )
    retry(lambda _: len(hosts_with("scheduler", others)) == 1, timeout_seconds=90)
    written += stop_writing()[0]
    stored_once(others[0], DATABASE, "select text from notes_note", written)
    n4.wait_until_succeeds(
        f"grep '{active.name}: it cannot be reached' /root/messages", timeout=120
    )
