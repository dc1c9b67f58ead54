# machines: n1 n2 n3
# `litefs-py upgrade` is started on all machines at once, with real apt and real reboots.
nodes = (n1, n2, n3)
# A repository with the package, which is the only source of the machine.
REPOSITORY = """
    mkdir /srv/repository; cd /srv/repository; cp /root/litefs-py.deb .
    { dpkg-deb --field litefs-py.deb; echo "Filename: ./litefs-py.deb"; echo "Size: $(stat -c %s litefs-py.deb)"
      echo "SHA256: $(sha256sum < litefs-py.deb | cut -d ' ' -f 1)"; } > Packages
    rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] file:/srv/repository ./' > /etc/apt/sources.list
"""


def begin_upgrade(node, options=""):
    """Its output goes to /root/upgrade, and its exit code to /root/code."""
    command = shlex.quote(f"litefs-py upgrade {options} > /root/upgrade 2>&1; echo $? > /root/code")
    node.succeed(
        f"rm -f /root/code /root/upgrade; systemd-run --quiet sh -c {command.replace('$', '$$')}"
    )


def outcome(node):
    def has_ended(last):
        if last:
            for each in filter(lambda one: one.is_up(), nodes):
                each.log(each.execute("tail -n 3 /root/upgrade; litefs-py app list")[1])
        return node.execute("test -s /root/code")[0] == 0

    retry(has_ended, timeout_seconds=180)
    code = int(node.succeed("cat /root/code"))
    output = node.succeed("cat /root/upgrade")
    node.log(output)
    return code, output


def drained(node):
    return json.loads(node.succeed("litefs-py status --json"))["drained"]


def next_to_reboot(waiting):
    retry(lambda _last: any(not node.is_up() for node in waiting), timeout_seconds=120)
    (down,) = [node for node in waiting if not node.is_up()]
    down.wait_for_shutdown()
    return down


for node in nodes:
    node.succeed("dpkg --install /root/litefs-py-earlier.deb 2>&1", REPOSITORY.strip())
set_up(*nodes)
if EVERYWHERE:
    serve(*nodes)
    said(
        n1,
        "litefs-py app add web --yes --listen :3000 --to :8080 --lease 10s "
        "-- /usr/bin/python3 /usr/local/share/counter.py /litefs/web",
    )
    until_running(n1, "web", standbys=2)

with subtest("apt upgrades the package on one machine at a time"):
    for node in nodes:
        hook = 'DPkg::%s-Invoke {"date +%%s.%%N >> /root/times";};\n'
        put(node, "/etc/apt/apt.conf.d/times", hook % "Pre" + hook % "Post")
    for node in nodes:
        begin_upgrade(node)
    spans = []
    for node in nodes:
        t.assertEqual(outcome(node)[0], 0)
        node.fail("dpkg-query --show litefs-py | grep -F 0.0.1")
        times = [float(each) for each in node.succeed("cat /root/times").split()]
        spans.append((times[0], times[-1]))
    in_order = [time for span in sorted(spans) for time in span]
    t.assertEqual(in_order, sorted(in_order))
    t.assertEqual(drained(n1), [])

with subtest("a command that fails stops the other machines, and its application has left"):
    first = until_running(n1, "web", standbys=2) if EVERYWHERE else n1
    other = next(node for node in nodes if node is not first)
    begin_upgrade(first, "-- sh -c 'pgrep -f [c]ounter.py$ > /root/running; exit 3'")
    code, output = outcome(first)
    t.assertEqual((code, first.succeed("cat /root/running")), (69, ""))
    t.assertIn("exit status: 3", output)
    refused(other, "litefs-py upgrade -- touch /root/ran", f"upgrade of {first.name} has failed")
    other.fail("test -e /root/ran", f"litefs-py member can-stop {other.name}")
    t.assertEqual(drained(other), [first.name] if EVERYWHERE else [])
    said(first, "litefs-py upgrade --finish")
    t.assertEqual(drained(first), [])

with subtest("a power cut during the command counts as a failure"):
    begin_upgrade(n2, "-- sh -c 'touch /root/begun; sleep 600'")
    n2.wait_for_file("/root/begun", timeout=60)
    n2.crash()
    n2.start()
    n1.wait_until_succeeds(
        "{ litefs-py member can-stop n1 2>&1 || true; } | grep 'upgrade of n2 has failed'",
        timeout=60,
    )
    said(n2, "litefs-py upgrade -- true")

with subtest("they reboot in turn, and stop for a machine that does not come back"):
    for node in nodes:
        begin_upgrade(node, "--reboot -- true")
    first = next_to_reboot(nodes)
    first.start()
    second = next_to_reboot([node for node in nodes if node is not first])
    first.succeed("journalctl --boot --unit litefs-py-upgrade | grep 'serves again'")
    (last,) = [node for node in nodes if node not in (first, second)]
    last.wait_until_succeeds(
        f"grep '{second.name}: it cannot be reached' /root/upgrade", timeout=60
    )
    if EVERYWHERE:
        count(first, "127.0.0.1:3000")
    last.succeed("pkill -f '^litefs-py upgrade'")
    outcome(last)
    begin_upgrade(last, "--timeout 2s -- touch /root/ran")
    code, output = outcome(last)
    t.assertEqual(code, 75)
    t.assertRegex(output, f"gave up after 2s: .*{second.name}")
    last.fail("test -e /root/ran")

with subtest("when it is back, the last one has its turn"):
    begin_upgrade(last, "-- touch /root/ran")
    second.start()
    t.assertEqual(outcome(last)[0], 0)
    t.assertEqual(drained(last), [])
    if EVERYWHERE:
        until_running(n1, "web", standbys=2)
