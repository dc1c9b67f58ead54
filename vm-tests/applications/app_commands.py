# machines: n1 n2 n3
# engines: embedded
# wants: docker
# The life of an added application: bad input, an interrupted copy, an update and its undoing, its log, and its gaps.
REGISTRY = "192.168.1.3:5000"
IMAGE = f"{REGISTRY}/counter:latest"
PROJECT = f"""
services:
  web:
    image: {IMAGE}
    restart: always
    ports: ["8080:8080"]
    volumes: ["/usr:/usr:ro", "./data:/data", "/srv/media:/media"]
"""
# A name with a space and a dollar sign, as people have them.
HOME = "/root/my $hop"
IN_HOME = f"cd '{HOME}';"
ADD = f"litefs-py app add shop --compose compose.yaml --address {ADDRESS} --yes"


def publish(version):
    """Only the registry gets the image, so each machine has to pull it."""
    changes = ['CMD ["python3", "/usr/local/share/counter.py", "/data"]', f"ENV VERSION={version}"]
    make_image(n3, IMAGE, *changes, "ENV PATH=/usr/bin")
    n3.succeed(f"docker push {IMAGE}", f"docker image rm {IMAGE}")


def refused_project(text, *words, options=""):
    put(n1, "/root/bad/compose.yaml", text)
    refused(n1, f"litefs-py app add bad --compose /root/bad {options} --yes", *words)


set_up(n1, n2, n3)
for node in machines:
    put(node, "/etc/docker/daemon.json", json.dumps({"insecure-registries": [REGISTRY]}))
    node.succeed("systemctl restart docker", "mkdir /srv/media")
n1.succeed("litefs-py config set backup.targets file:///share")
n3.succeed(
    "sed -i '/^auth:/,/path:/d' /etc/docker/registry/config.yml",
    "systemd-run --unit=registry docker-registry serve /etc/docker/registry/config.yml",
)
n3.wait_for_open_port(5000)
publish(1)
put(n1, f"{HOME}/compose.yaml", PROJECT)
n1.succeed(f"{IN_HOME} docker compose up --detach 2>&1")
t.assertEqual(count(n2, "n1:8080")[0], 1)

with subtest("bad input gets one line, and changes nothing"):
    service = f"services: {{web: {{image: '{IMAGE}', %s}}}}"
    refused(n1, "litefs-py app add bad --compose /root/none.yaml --yes", "no such file")
    refused(n1, "litefs-py app add bad --unit none --yes", "none.service", "missing")
    refused(n1, "litefs-py app add bad --yes", "give --compose")
    refused(n1, "litefs-py app update bad --yes", "was not added")
    refused(n1, "litefs-py app remove bad --yes", "was not added")
    refused(n1, "litefs-py app logs bad", "no application")
    refused_project("services:\n\tweb: {}", "Compose cannot read", "line 2")
    refused_project("services: {web: {imagee: a}}", "imagee")
    refused_project("services: {web: {image: none}}", "lacks the image none")
    refused_project(service % "cgroup_parent: a", "cgroup_parent")
    refused_project(service % "volumes: ['/srv/media:/media']", "--replicate /srv/media")
    refused_project(service % "volumes: ['/etc:/host']", "the system", options="--replicate /etc")
    refused_project(service % "tty: true", "no service has the volume", options="--replicate dta")
    refused_project(service % "tty: true", "in use", options="--address 192.168.1.2")
    refused_project(service % "tty: true", "no member", options="--prefer n9")
    n1.succeed("sqlite3 /root/bad/app.db 'create table t(x)'")
    refused_project(service % "volumes: ['./app.db:/app.db']", "bound by itself")
    put(
        n1,
        "/root/bad/compose.yaml",
        service % "command: sleep 1000, environment: [A=$UNSET], volumes: ['/usr:/usr:ro']",
    )
    t.assertIn("UNSET is not set", n1.fail("litefs-py app add bad --compose /root/bad 2>&1"))
    n1.succeed("cd /root/bad; docker compose --project-name other up --detach 2>&1")
    n1.succeed("cd /root/bad; docker compose --project-name third up --detach 2>&1")
    refused(n1, "litefs-py app add bad --compose /root/bad --yes", "the projects other, third")
    n1.succeed("docker rm --force other-web-1 third-web-1")
    volumes = "volumes: ['/usr:/usr:ro', '${DATA:-./data}:/data']"
    put(n1, "/root/bad/compose.yaml", service % f"command: sleep 1000, {volumes}")
    n1.succeed("cd /root/bad; DATA=./other docker compose up --detach 2>&1")
    refused(n1, "litefs-py app add bad --compose /root/bad --yes", "with other data than")
    n1.succeed("docker rm --force bad-web-1")
    t.assertEqual(n1.succeed("ls -A /litefs | grep -v -e app.db -e .lag -e .primary || true"), "")
    n1.fail("systemctl is-enabled litefs-py-apps")

with subtest("what cannot be copied is refused before the stop"):
    n1.succeed(f"mknod '{HOME}/data/device' c 1 3")
    refused(n1, f"env --chdir '{HOME}' {ADD} --local /srv/media", "cannot store the device")
    t.assertEqual(count(n2, "n1:8080")[0], 2)
    n1.succeed(f"rm '{HOME}/data/device'")

with subtest("an interrupted copy is repeated"):
    n1.succeed(f"{IN_HOME} mkdir data/many; cd data/many; seq 3000 | split -a 3 -l 1")
    n1.execute(
        f"{IN_HOME} setsid {ADD} --local /srv/media 2>&1 & "
        "until ls /litefs/shop/partial-copy/*/many/x* >/dev/null 2>&1; do sleep 0.01; done; kill -- -$!"
    )
    t.assertEqual(application(n1, "shop"), {})
    refused(n1, "litefs-py run shop --replicate /srv/media -- sleep 60", "unfinished copy")
    refused(n2, "litefs-py app add shop --replicate /srv/media --yes -- sleep 60", "add on n1")
    serve(n2)
    told = said(n1, f"{IN_HOME} script -qec '{ADD} --local /srv/media' /dev/null")
    t.assertRegex(told, r"\[#+\.*\] .* of ")
    t.assertIn("each machine fetches", told)
    t.assertIn("n3 is no standby; to make it one", told)
    t.assertEqual(count(n3)[:2], (3, "n1"))
    t.assertEqual(n1.succeed("ls /litefs/shop/project/data/many | wc -l").strip(), "3000")
    n3.succeed("test ! -e /var/lib/litefs-py-apps")

with subtest("a machine that lacks a local directory is no standby"):
    n3.succeed("rmdir /srv/media")
    serve(n3)
    until_listed(n1, "n3 is no standby: it lacks /srv/media")
    n3.succeed("mkdir /srv/media")
    until_running(n1, "shop", standbys=2)

with subtest("it is tested on each standby, and its log follows it"):
    n3.succeed(
        "systemd-run --unit=follower -p StandardOutput=file:/root/log litefs-py app logs shop -f"
    )
    t.assertRegex(
        said(n2, "litefs-py app test shop"), r"^n2: running.*\nn3: running.*\nn1: running"
    )
    n3.wait_until_succeeds("grep 'n2 web-1 .* starts at 3' /root/log", timeout=30)
    t.assertEqual(n3.succeed("grep -c 'n2 web-1 .* starts at 3' /root/log").strip(), "1")

with subtest("an update reaches a machine that was off, and is rolled back"):
    publish(2)
    n2.shutdown()
    said(n3, "litefs-py app update shop --pull --yes", timeout=240)
    number, _, _, version = count(n3)
    t.assertEqual((number, version), (4, "2"))
    n2.start()
    until_running(n1, "shop", standbys=2)
    n1.succeed("litefs-py app move shop --to n2", timeout=70)
    t.assertEqual(count(n3)[1::2], ("n2", "2"))
    said(n1, "litefs-py app rollback shop --yes", timeout=240)
    t.assertEqual(count(n3)[::3], (4, "1"))
    t.assertIn("skips the newest image", said(n3, "litefs-py app update shop --pull --yes", 240))
    t.assertEqual(count(n3)[::3], (5, "1"))

with subtest("a definition that was changed on the mount does not run"):
    approved = json.loads(n1.succeed("cat /var/lib/litefs-py/approvals.json"))["shop"]["definition"]
    stored = f"/litefs/.litefs-py-apps/shop/{approved}"
    holder = until_running(n1, "shop", standbys=2)
    node = n3 if holder is not n3 else n2
    n1.succeed(f"cp {stored} /root/definition; sed -i s/8080/8081/g {stored}")
    node.succeed("systemctl stop litefs-py-apps; rm -r /var/lib/litefs-py-apps/shop")
    node.succeed("litefs-py barrier; systemctl start litefs-py-apps")
    node.wait_until_succeeds("journalctl -t shop | grep 'has been changed'", timeout=30)
    t.assertNotIn(node.name, application(n1, "shop")["guards"])
    n1.succeed(f"cp /root/definition {stored}")
    until_running(n1, "shop", standbys=2)

with subtest("a definition comes back from the backup, and runs only when root approves it"):
    n1.succeed("litefs-py backup now", timeout=90)
    moment = n1.succeed("date --utc '+%F %T.%3NZ'").strip()
    said(n1, "litefs-py app remove shop --yes")
    said(n2, f"litefs-py restore .litefs-py-apps --in-place --at '{moment}'")
    refused(n2, "litefs-py app add shop", "--definition")
    refused(n1, f"env --chdir '{HOME}' {ADD} --local /srv/media", "may be newer")
    t.assertEqual(application(n1, "shop"), {})
    again = f"litefs-py app add shop --definition {approved} --address {ADDRESS}"
    t.assertIn(REGISTRY, n2.fail(f"{again} 2>&1"))
    said(n2, f"{again} --yes", timeout=240)
    t.assertEqual(count(n3)[::3], (6, "1"))

with subtest("a database outside the directory and an empty directory are reported"):
    said(n1, "litefs-py app remove shop --yes")
    command = "python3 /usr/local/share/counter.py /var/tmp"
    said(n1, f"litefs-py app add stray --to :8080 --yes -- {command}")
    until_listed(n2, "stray: it is not protected on n1: it writes the database /var/tmp/counts.db")
    until_listed(n2, "its directory /litefs/stray stays empty", timeout=90)
    t.assertIn("/var/tmp/counts.db", n2.execute("litefs-py status")[1])
