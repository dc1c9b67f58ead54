# machines: n1 n2 n3
# engines: embedded
# wants: docker
# What goes wrong with real projects: collisions, other writers, machines that lack something, outages and backups.
USR = "/usr:/usr:ro"
WEB = "image: counter:1\n    restart: always"


def start(node, name, text, directory=None):
    directory = directory or f"/srv/{name}"
    put(node, f"{directory}/compose.yaml", text)
    node.succeed(f"cd {directory}; docker compose up --detach 2>&1")
    return f"litefs-py app add {name} --compose {directory} --lease 10s --yes"


def web(port, more="", volumes="", top=""):
    return f"""
services:
  web:
    {WEB}
    ports: ["{port}:8080"]
    volumes: [{USR}, ./data:/data, {volumes}]
    {more}
{top}
"""


set_up(n1, n2, n3)
serve(n2, n3)
for node in (n1, n2):
    command = 'CMD ["python3", "/usr/local/share/counter.py", "/data"]'
    make_image(node, "counter:1", command, "ENV PATH=/usr/bin")

with subtest("a second writer and a variable of the shell are refused before anything stops"):
    add = start(n1, "wiki", web(8001, "environment: ['VERSION=${V:-1}']"), "/srv/wiki/docker")
    count(n1, "n1:8001")
    other = f"docker run --detach --name other -v {USR} -v /srv/wiki:/all counter:1"
    n1.succeed(f"{other} sh -c 'exec sleep infinity >> /all/docker/data/log'")
    n1.wait_for_file("/srv/wiki/docker/data/log", timeout=30)
    refused(n1, add, "/all/docker/data/log open for writing")
    n1.succeed("docker rm --force other", "cd /srv/wiki/docker; V=2 docker compose up -d 2>&1")
    refused(n1, add, "the variable VERSION of web")
    n1.succeed("cd /srv/wiki/docker; docker compose up --detach 2>&1")

with subtest("a project that does not come up runs again as it did"):
    number = count(n1, "n1:8001")[0]
    told = n1.fail(f"{add} --address {ADDRESS} --health-command false --start-timeout 2s 2>&1")
    t.assertIn("wiki runs again as it did before", told)
    t.assertEqual((application(n1, "wiki"), count(n1, "n1:8001")[0]), ({}, number + 1))
    n1.fail("findmnt /srv/wiki/docker/data", "ls /srv/wiki/docker/*.before-litefs-py 2>&1")

with subtest("a container that reads the data is restarted, and sees the live data"):
    reader = f"--restart always --name reader -v {USR} -v /srv/wiki/docker/data:/data:ro"
    n1.succeed(f"docker run --detach --init {reader} counter:1 sleep infinity")
    t.assertIn("the container reader uses /srv/wiki/docker/data", said(n1, add))
    n1.succeed("touch /litefs/wiki/project/data/today")
    n1.wait_until_succeeds("docker exec reader test -e /data/today", timeout=30)
    n1.succeed("docker rm --force reader")

with subtest("names and ports cannot collide"):
    refused(n2, start(n2, "shop", web(8002), "/srv/shop/docker"), "the project name docker")
    n2.succeed("cd /srv/shop/docker; docker compose down --timeout 0 2>&1")
    refused(n2, start(n2, "shop", web(8001)), "wiki has the port 8001")
    until_listed(n1, "wiki: n2 is no standby: another program has its port 8001")
    n2.succeed("cd /srv/shop; docker compose down --timeout 0 2>&1")
    until_running(n1, "wiki", standbys=2)

with subtest("a definition of version 0.3 keeps running, and an update gives it the usual paths"):
    stored = "/litefs/.litefs-py-apps/wiki"
    approved = json.loads(n1.succeed("cat /var/lib/litefs-py/approvals.json"))["wiki"]["definition"]
    old = json.loads(n1.succeed(f"cat {stored}/{approved}")) | {"format": 1}
    del old["observed"], old["project"]["invocation"]
    put(n1, "/root/old", json.dumps(old))
    old_id = n1.succeed("sha256sum /root/old")[:32]
    n1.succeed(f"cp /root/old {stored}/{old_id}")
    said(n1, f"litefs-py app update wiki --definition {old_id} --yes")
    n1.fail("findmnt /srv/wiki/docker/data")
    n1.succeed("litefs-py app move wiki --to n1", timeout=70)
    said(n1, "litefs-py app update wiki --yes")
    holder = until_running(n1, "wiki", standbys=2)
    holder.succeed("test -e /srv/wiki/docker/data/today")
    t.assertGreater(count(n1, f"{holder.name}:8001")[0], number + 1)
    said(n1, "litefs-py app remove wiki --yes")

with subtest("a machine is a standby only when it has all that the project needs"):
    makers = {
        "/srv/library": "mkdir -p /srv/library; touch /srv/library/film",
        "/opt/token": "touch /opt/token",
        "/dev/ttyUSB7": "mknod /dev/ttyUSB7 c 1 3",
    }
    for node in (n1, n2):
        node.succeed(*makers.values())
    more = "secrets: [token]\n    devices: [/dev/ttyUSB7]"
    top = "secrets: {token: {file: /opt/token}}"
    add = start(n1, "needy", web(8003, more, "/srv/library:/srv/library:ro", top))
    t.assertIn("with standbys on n2\n", said(n1, add))
    n3.succeed("mkdir /srv/library")
    for lacking in ("/opt/token", "/dev/ttyUSB7", "/srv/library"):
        until_listed(n1, f"n3 is no standby: it lacks {lacking}")
        n3.succeed(makers[lacking])
    until_running(n1, "needy", standbys=2)
    n1.succeed("litefs-py app move needy --to n3", timeout=70)
    said(n1, "litefs-py app remove needy --yes")

with subtest("a rare health check does not keep a project from being ready"):
    check = "test: [CMD, test, '!', -e, /usr/local/share/offline]"
    others = f"""
  vpn:
    {WEB}
    command: [sleep, infinity]
    init: true
    volumes: [{USR}]
    healthcheck: {{{check}, interval: 1s, retries: 1}}
  tunnel:
    {WEB}
    command: [sh, -c, "while test ! -e /usr/local/share/offline; do sleep 0.2; done; exit 1"]
    init: true
    volumes: [{USR}]
  worker:
    {WEB}
    command: [sleep, infinity]
    init: true
    volumes: [{USR}, ./certificates:/certificates:ro]
    healthcheck: {{{check}, interval: 5m}}
"""
    put(n1, "/srv/media/certificates/site.pem", "old")
    # At SIGTERM it closes its port, and then uses all its time, which is that of six health checks.
    serve_and_linger = (
        "trap 'kill $$!; sleep infinity' TERM; python3 /usr/local/share/counter.py /data & wait"
    )
    slow = f"""stop_grace_period: 6s
    command: [sh, -c, "{serve_and_linger}"]"""
    said(n1, start(n1, "media", web(8004, slow, top=others)) + " --health-interval 1s")
    epoch = application(n1, "media")["epoch"]

with subtest("an outage that all machines share moves nothing"):
    for node in machines:
        node.succeed("touch /usr/local/share/offline")
    until_listed(n2, "media: it is not fully working on n1: ")
    # Three checks in a row would have moved it by the time that Docker has made ten.
    streak = "docker inspect --format '{{.State.Health.FailingStreak}}' media-vpn-1"
    n1.wait_until_succeeds(f"test $({streak}) -ge 10", timeout=60)
    t.assertEqual(count(n2, "n1:8004")[1], "n1")
    for node in machines:
        node.succeed("rm /usr/local/share/offline")
    n2.wait_until_fails("litefs-py app list | grep 'not fully working'", timeout=30)

with subtest("a container that a backup stops is left alone, however long the stop takes"):
    n1.succeed("docker stop media-web-1")
    until_listed(n2, "somebody has stopped web")
    n1.succeed("tar -c /srv/media/data 2>/dev/null | tar -t | grep counts.db")
    n1.succeed("docker start media-web-1")
    until_running(n2, "media", standbys=2)
    t.assertEqual(application(n1, "media")["epoch"], epoch)

with subtest("a renewed certificate is reported until an update brings it"):
    put(n1, "/srv/media/certificates/site.pem", "renewed")
    until_listed(n2, "/srv/media/certificates has changed, but the containers read a copy")
    said(n1, "litefs-py app update media --yes")
    holder = until_running(n2, "media", standbys=2)
    holder.succeed("docker exec media-worker-1 grep renewed /certificates/site.pem")
    t.assertNotIn("has changed", n2.succeed("litefs-py app list"))

with subtest("the paths fail after a boot, before there is a quorum"):
    standby = n3 if holder is not n3 else n2
    standby.shutdown()
    standby.block()
    standby.start()
    standby.wait_for_unit("litefs-py-covers.service", timeout=60)
    is_covered(standby, "/srv/media/data")
