# machines: n1
# engines: embedded
# wants: docker example
# follows: example
# The example with each engine, under load: a migration is deployed to one container after another, volumes are lost, and all
# containers come back with other addresses.
MIGRATION = """
from django.db import migrations


def count(apps, schema_editor):
    apps.get_model("notes", "Note").objects.create(text="migrated")


class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [migrations.RunPython(count)]
"""
MIGRATION_FILE = f"{EXAMPLE}/notes/migrations/0002_count.py"
# It sends each note once, and lists the status of each answer.
WRITER = """
for number in $(seq 100000); do
    echo "load-$number $(curl -s -o /dev/null -m 60 -w '%{http_code}' --data text=load-$number http://127.0.0.1:8080/notes)"
    sleep 0.1
done > /root/answers
"""


def each_has(notes):
    for name in NODES:
        found = notes_on(n1, name)
        t.assertEqual(notes - set(found), set(), name)
        once = [note for note in found if note == "migrated" or note.startswith("load-")]
        t.assertEqual(len(once), len(set(once)), f"{name} has a note twice")


def addresses():
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return [n1.succeed(f"docker inspect -f '{template}' notes-{name}-1") for name in NODES]


n1.start()
load_base_images(n1)
put(n1, "/root/writer.sh", WRITER)
for engine, other in (("embedded", "litefs"), ("litefs", "embedded")):
    in_example(n1, f"rm -f {MIGRATION_FILE}; ENGINE={engine} docker compose up --build --wait")
    stored = store(n1, ["first"])

    with subtest(f"{engine}: a migration is deployed"):
        # The container that migrates is not the primary.
        make_primary(n1, "n3")
        n1.succeed("rm -f /root/answers; systemd-run --unit=writer bash /root/writer.sh 2>&1")
        n1.wait_until_succeeds("grep -q ' 200' /root/answers", timeout=60)
        put(n1, MIGRATION_FILE, MIGRATION)
        follow(n1, "Deploy a new version")
        n1.succeed("systemctl stop writer")
        for name in NODES:
            n1.succeed(inside(name, "test -e notes/migrations/0002_count.py"))
        t.assertEqual(times_applied(n1, "0002_count"), 1)
        answers = dict(
            map(str.split, n1.succeed("grep -E ' [0-9]{3}$' /root/answers").splitlines())
        )
        codes = list(answers.values())
        n1.log(f"answers: { {code: codes.count(code) for code in set(codes)} }")
        stored |= {"migrated"} | {note for note, code in answers.items() if code == "200"}
        each_has(stored)

    with subtest(f"{engine}: the founder comes back with an empty volume"):
        in_example(n1, "docker compose rm --stop --force n1; docker volume rm notes_n1")
        in_example(n1, "docker compose up --wait")
        t.assertEqual(engine_of(n1, "n1"), engine)
        t.assertEqual(times_applied(n1, "0001_initial"), 0)
        each_has(stored)

    with subtest(f"{engine}: two volumes are lost"):
        in_example(n1, "docker compose rm --stop --force n1 n2; docker volume rm notes_n1 notes_n2")
        in_example(n1, "docker compose up --detach")
        n1.wait_until_succeeds("docker logs notes-n1-1 2>&1 | grep 'through n3'", timeout=120)
        in_example(n1, "docker compose stop n3")
        in_example(n1, "docker compose run --rm n3 litefs-py recover --i-accept-data-loss")
        in_example(n1, "docker compose up --wait")
        each_has(stored)

    with subtest(f"{engine}: all containers get other addresses"):
        before = addresses()
        in_example(n1, "docker compose stop n1 n2 n3")
        for number in range(3):
            options = f"--name squatter-{number} --network notes_default"
            n1.succeed(f"docker run --detach {options} python:3.15-slim sleep infinity")
        in_example(n1, "docker compose up --wait")
        t.assertEqual([old for old, new in zip(before, addresses(), strict=True) if old == new], [])
        n1.succeed("docker rm --force squatter-0 squatter-1 squatter-2")
        stored |= store(n1, ["moved"])
        each_has(stored)

    with subtest(f"{engine}: the other engine is refused"):
        in_example(n1, f"ENGINE={other} docker compose up --detach n2")
        refusal = f"docker logs notes-n2-1 2>&1 | grep 'has the engine {engine}'"
        n1.wait_until_succeeds(refusal, timeout=60)
        in_example(n1, "docker compose up --wait")
        each_has(stored)
    in_example(n1, "docker compose down --volumes")
