# machines: n1 n2 n3 n4
# engines: embedded
# wants: docker wagtail
# follows: hosts
# Wagtail goes through the six steps of the page on Django, unchanged but for its settings. An editor uploads documents all the time,
# during good and bad deploys, rollbacks, and deploys in which a host loses its power at a random step. LITEFS_PY_SEED repeats a run,
# and LITEFS_PY_ROUNDS sets its length.
import os
import random

PAGE = "django-on-three-hosts.md"
DATABASE = "guestbook/volumes/data/db.sqlite3"
TITLES = "select title from wagtaildocs_document"
PROJECT = f"{EXAMPLES}/guestbook"
ADMIN = f"https://{SITE}/admin"
SESSION = f"--cookie /root/cookies --referer {ADMIN}/"
TOKEN = "csrfmiddlewaretoken=$(awk '/csrftoken/ {print $7}' /root/cookies)"
UPLOAD = f'{SESSION} --form "{TOKEN}" --form title=$n --form "file=@/root/text.txt;filename=$n.txt" {ADMIN}/documents/add/'
seed = int(os.environ.get("LITEFS_PY_SEED", random.randrange(10**6)))
chance = random.Random(seed)
migrations = ["0002_create_homepage"]


def migrate_by(statement):
    name = f"{len(migrations) + 2:04}_step"
    add_migration("home", name, migrations[-1], f"migrations.RunSQL({statement!r})")
    migrations.append(name)


def without_failures(block, fails=False):
    """Follows a block while the editor uploads, and returns what it has printed."""
    keep_writing(UPLOAD)
    printed = follow(block, fails)
    until_on_all(n2, "guestbook")
    numbers, failed = stop_writing()
    t.assertEqual(failed, [])
    written.extend(numbers)
    return printed


prepare_hosts(n1, n4)
n1.log(f"LITEFS_PY_SEED={seed}")
deploy, rollback = blocks_of(PAGE, "Deploy")
written = []

with subtest("the six steps"):
    start = "pip install --quiet --requirement /wagtail.txt && wagtail start mysite /project"
    said(
        n4,
        f"mkdir /root/new; docker run --rm -v /root/new:/project -v /root/wagtail.txt:/wagtail.txt python:3.15-slim sh -c '{start}'",
        600,
    )
    n4.succeed(
        f"cd {PROJECT}; rm -r mysite notes; cp -a /root/new/manage.py /root/new/mysite /root/new/home /root/new/search .",
        f"cat /root/wagtail.txt >> {PROJECT}/requirements.txt; echo a document > /root/text.txt",
        f"sed -i 's|8000/health|8000/|' {EXAMPLES}/cluster.yml",
    )
    ((_, settings),) = blocks_of(PAGE, "1. Put the data into one directory")
    tasks = "INSTALLED_APPS = [*INSTALLED_APPS, 'django_tasks_db']\nTASKS = {'default': {'BACKEND': 'django_tasks_db.DatabaseBackend'}}\n"
    put(
        n4,
        f"{PROJECT}/mysite/settings/local.py",
        f"import os\nfrom .base import INSTALLED_APPS\n{tasks}{settings}",
    )
    seed_the_hosts()
    until_on_all(n2, "guestbook", timeout=900)
    create = "DJANGO_SUPERUSER_PASSWORD=secret python manage.py createsuperuser --noinput --username ada --email ada@example.com"
    said(n2, f"litefs-py app exec guestbook --service web -- env {create}")
    n4.succeed(
        f"{CURL} --fail --cookie-jar /root/cookies --output /dev/null {ADMIN}/login/",
        f'{CURL} --fail {SESSION} --cookie-jar /root/cookies --data "{TOKEN}&username=ada&password=secret" {ADMIN}/login/',
        "grep -q sessionid /root/cookies",
    )

with subtest("a deploy with a migration"):
    migrate_by("alter table wagtaildocs_document add column remark")
    without_failures(deploy)

with subtest("a deploy whose migration fails"):
    migrate_by("nonsense")
    t.assertIn("its release command has failed", without_failures(deploy, fails=True))
    n4.succeed(f"rm {PROJECT}/home/migrations/{migrations.pop()}.py")
    n4.wait_until_succeeds("grep 'taken back' /root/messages", timeout=120)

with subtest("a deploy whose server fails"):
    n4.succeed(f"cd {PROJECT}; cp mysite/wsgi.py /root; echo 'import missing' >> mysite/wsgi.py")
    t.assertIn("was taken back", without_failures(deploy, fails=True))
    n4.succeed(f"cp /root/wsgi.py {PROJECT}/mysite")

with subtest("a rollback that keeps the data"):
    t.assertIn("has replaced all instances", without_failures(rollback))
    stored_once(n3, DATABASE, TITLES, written)

for number in range(int(os.environ.get("LITEFS_PY_ROUNDS", 3))):
    lost = chance.choice(HOSTS)
    with subtest(f"{lost.name} loses its power during a deploy"):
        migrate_by(f"create table round_{number}(once)")
        keep_writing(f"--max-time 20 {UPLOAD}")
        (_, copying), (_, updating) = remote_commands(deploy)
        n1.succeed(
            copying, f"systemd-run --unit=deploy-{number} --setenv=HOME=/root {updating} 2>&1"
        )
        n2.wait_until_succeeds(
            "litefs-py app history guestbook --json | grep '\"rolling\"'", timeout=600
        )
        # This chooses the step at which the fault strikes.
        time.sleep(chance.uniform(0, 60))
        lost.crash()
        witness = next(host for host in HOSTS if host is not lost)
        retry(
            lambda _, node=witness: "operation" not in application(node, "guestbook"),
            timeout_seconds=600,
        )
        lost.start()
        active = until_on_all(witness, "guestbook")
        written += stop_writing()[0]
        stored_once(lost, DATABASE, TITLES, written)
        retry(lambda _, node=active: hosts_with("scheduler") == [node], timeout_seconds=60)
        images = {host.succeed("docker exec guestbook-web-1 ls home/migrations") for host in HOSTS}
        t.assertEqual(len(images), 1)

with subtest("each answered upload is there"):
    files = n3.succeed("ls /litefs/guestbook/volumes/data/media/documents").split()
    t.assertEqual({f"{number}.txt" for number in written} - set(files), set())

with subtest("a rollback with the data is exact"):
    said(
        n3,
        "litefs-py restore guestbook/volumes/data/db.sqlite3 /root/before.db --at before-guestbook-2",
    )
    said(n3, "litefs-py app rollback guestbook 1 --yes", timeout=900)
    until_on_all(n2, "guestbook")
    t.assertEqual(
        sql(n3, TITLES, DATABASE), n3.succeed(f"sqlite3 /root/before.db '{TITLES}'").strip()
    )
    t.assertNotIn("remark", sql(n3, ".schema wagtaildocs_document", DATABASE))
n3.log(n3.succeed("litefs-py app history guestbook"))
