# machines: n1 n2 n3
# guests: n3
# wants: debian12
# engines: embedded
# n3 is a guest with the kernel of Debian 12, which has no FUSE passthrough. The scenario shows what docs/reference/requirements.md says
# about such kernels. The lease is long, because the guest is emulated.
GUARD = "litefs-py run web --data /litefs/web --lease 20s -- sh -c"
APPLICATION = "exec 3>> /litefs/web/starts; hostname >&3; sync /litefs/web/starts; exec sleep 3600"
MAPPING = """
import mmap
with open("/litefs/mapped", "w+b") as file:
    file.truncate(4096)
    with mmap.mmap(file.fileno(), 4096) as mapping:
        mapping[:6] = b"mapped"
        mapping.flush()
"""


def wait_for_starts(*names):
    started = f"test \"$(xargs < /litefs/web/starts)\" = '{' '.join(names)}'"
    n1.wait_until_succeeds(started, timeout=180)


for node in (n1, n2):
    node.start()
form(n1, n2)
token = n1.succeed("litefs-py token create").strip()
n3.container.first_boot = f"TOKEN={token}\nSERVERS={address(n1)}:{PORT}\nNAME=n3\n"
n3.start()
ready(n3, timeout=900)
n3.succeed("systemctl stop litefs-py-console.timer")
n1.wait_until_succeeds("litefs-py member list | grep -w n3 | grep -w voter", timeout=120)

with subtest("doctor says what this kernel lacks"):
    n3.succeed("uname -r | grep '^6\\.1\\.'")
    report = n3.execute("litefs-py doctor")[1]
    print(report)
    t.assertEqual("restarts guarded applications" in " ".join(report.split()), True)
    t.assertEqual(keeps_its_mount(n3), False)

with subtest("all nodes write one database"):
    # The emulated guest could not follow a container's writer at full speed.
    load(n3)
    for node in (n1, n2):
        sql(node, f"insert into written values ('{node.name}', 1)")
    more(n3, timeout=180)
    acked, failed = stop_load(n3)
    none_failed(failed)
    nothing_lost(acked | {"n1": {1}, "n2": {1}}, n1, n2, n3)

with subtest("large files, mappings and programs work"):
    n3.succeed("head -c 5M /dev/urandom > /litefs/large", f"python3 -c '{MAPPING}'")
    n3.succeed("cp /bin/true /litefs/program", "/litefs/program")
    n1.succeed("litefs-py barrier", "grep mapped /litefs/mapped")
    t.assertEqual(n1.succeed("sha256sum /litefs/large"), n3.succeed("sha256sum /litefs/large"))

with subtest("a daemon that is killed beneath a writer dies, and loses no commit"):
    load(n3)
    daemon = n3.get_unit_property("litefs-py", "MainPID")
    n3.succeed(f"kill -KILL {daemon}")
    n3.wait_until_succeeds(f"test ! -e /proc/{daemon}", timeout=30)
    ready(n3, timeout=180)
    more(n3, timeout=180)
    nothing_lost(stop_load(n3)[0], n1, n2, n3)

with subtest("a restart of the daemon restarts a guarded application"):
    n3.succeed(f"systemd-run --unit=guard {GUARD} '{APPLICATION}'")
    wait_for_starts("n3")
    n3.succeed("systemctl restart litefs-py", timeout=180)
    wait_for_starts("n3", "n3")

with subtest("the application fails over when the guest loses its power"):
    n2.succeed(f"systemd-run --unit=guard {GUARD} '{APPLICATION}'")
    n1.wait_until_succeeds("litefs-py app list | grep -E 'web +running .*n2'", timeout=60)
    n3.crash()
    wait_for_starts("n3", "n3", "n2")
