# machines: n1
# The Debian package: installed, set up, upgraded from itself, removed, installed again, purged. The package is
# installed on the machine already, and lies in /root. Not for NixOS.
PACKAGE = "/root/litefs-py.deb"
INSTALL = f"dpkg --install {PACKAGE}"
APPLICATION = """
[Unit]
Requires=litefs-py.target
After=litefs-py.target
[Service]
ExecStart=/bin/sh -c 'grep -q " /litefs fuse" /proc/mounts && exec sleep infinity'
ExecStop=/bin/sh -c 'sleep 0.3; sqlite3 /litefs/app.db "select a from t" > /root/last-read'
[Install]
WantedBy=litefs-py.target
"""
# This runs in place of the daemon, and tries what Node.js, Java and a program that changes its user need.
STARTED = """
import mmap, os
mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
os.setgroups([]); os.setgid(65534); os.setuid(65534)
"""
DROP_IN = "/etc/systemd/system/litefs-py.service.d"
LOCAL_RULES = "/etc/apparmor.d/local/fusermount3"


def application_goes_on(command):
    """The command replaces the daemon, and leaves the application alone."""
    application = n1.get_unit_property("myapp", "MainPID")
    daemon = n1.get_unit_property("litefs-py", "MainPID")
    n1.succeed(command, timeout=60)
    n1.wait_until_fails(f"test -e /proc/{daemon}", timeout=60)
    ready(n1)
    n1.wait_until_succeeds('test -z "$(systemctl list-jobs --no-legend)"', timeout=60)
    t.assertEqual(n1.get_unit_property("myapp", "MainPID"), application, command)


start_all()
n1.wait_for_unit("multi-user.target", timeout=120)

with subtest("installed: enabled, and not started without a configuration"):
    n1.succeed("systemctl is-enabled litefs-py")
    t.assertEqual(n1.get_unit_property("litefs-py", "ActiveState"), "inactive")
    n1.succeed("systemctl start litefs-py")
    t.assertEqual(n1.get_unit_property("litefs-py", "Result"), "exec-condition")
    t.assertEqual(n1.get_unit_property("litefs-py", "ActiveState"), "inactive")
    n1.fail("journalctl -u litefs-py | grep 'cannot read'")
    n1.succeed("getent group litefs-py", "dpkg --verify litefs-py")
    t.assertEqual(n1.succeed("stat -c '%a %U %G' /etc/litefs-py").strip(), "750 root litefs-py")
    t.assertEqual(n1.succeed("stat -c '%a %U %G' /var/lib/litefs-py").strip(), "700 root litefs-py")
    n1.succeed("test -s /usr/share/man/man1/litefs-py-node.1.gz")
    n1.succeed("bash -n /usr/share/bash-completion/completions/litefs-py")

with subtest("an application does not start without the databases"):
    n1.succeed(f"cat > /etc/systemd/system/myapp.service <<'END'\n{APPLICATION}\nEND")
    n1.succeed("systemctl daemon-reload", "systemctl enable myapp")
    n1.fail("systemctl start myapp")
    t.assertEqual(n1.get_unit_property("litefs-py.target", "ActiveState"), "inactive")

with subtest("set up"):
    begin(n1)
    sql(n1, "create table t(a); insert into t values (1)")

with subtest("the daemon restores a directory with the set-group-ID bit, as for the page's button"):
    n1.succeed(
        "mkdir -m 2775 /litefs/team /share/backup; chgrp nogroup /litefs/team; touch /litefs/team/photo",
        "litefs-py config set backup.targets file:///share/backup",
        "litefs-py backup now",
        timeout=60,
    )
    moment = n1.succeed("date --utc +%FT%T.%3NZ").strip()
    request = f'{{"database": "team", "at": "{moment}"}}'
    n1.succeed("rm -r /litefs/team")
    api = "--unix-socket /run/litefs-py/api.sock 'http://localhost/restore?timeout=60s'"
    n1.succeed(f"curl --silent --fail-with-body {api} --data '{request}'", timeout=70)
    t.assertEqual(n1.succeed("stat -c %a /litefs/team; ls /litefs/team").split(), ["2775", "photo"])
    n1.succeed("litefs-py config set backup.targets null")

with subtest("an application starts with the node, each time"):
    n1.wait_until_succeeds("systemctl is-active myapp", timeout=30)
    n1.succeed("systemctl stop litefs-py", timeout=60)
    n1.fail("systemctl is-active myapp")
    t.assertEqual(n1.succeed("cat /root/last-read").strip(), "1", "it stops before the mount goes")
    n1.succeed("systemctl start litefs-py", timeout=60)
    n1.wait_until_succeeds("systemctl is-active myapp", timeout=30)

with subtest("it goes on while the node is restarted"):
    application_goes_on("systemctl restart litefs-py")

with subtest("after a crash it goes on if the mount is kept, and otherwise starts again"):
    crash = "systemctl kill --kill-whom=main --signal=KILL litefs-py"
    if keeps_its_mount(n1):
        application_goes_on(crash)
    else:
        before = n1.get_unit_property("myapp", "MainPID")
        n1.succeed(crash)
        n1.wait_until_fails(f"test -e /proc/{before}", timeout=60)
        n1.wait_until_succeeds("systemctl is-active myapp", timeout=60)

with subtest("it stops when the node does not come back"):
    n1.succeed("echo 'misspelt: 1' >> /etc/litefs-py/config.yml")
    n1.fail("systemctl restart litefs-py", timeout=60)
    n1.wait_until_succeeds("test $(systemctl show -P MainPID myapp) = 0", timeout=60)
    n1.succeed("sed -i /^misspelt/d /etc/litefs-py/config.yml")
    n1.succeed("systemctl start litefs-py", timeout=60)
    n1.wait_until_succeeds("systemctl is-active myapp", timeout=30)

with subtest("the socket is for the group, and for nobody else"):
    ask = "setpriv --reuid 65534 --regid 65534 {} litefs-py databases"
    n1.succeed(ask.format('--groups "$(getent group litefs-py | cut -d: -f3)"'))
    n1.fail(ask.format("--clear-groups"))
    t.assertEqual(
        n1.succeed("stat -c '%a %U %G' /run/litefs-py/api.sock").strip(), "660 root litefs-py"
    )
    t.assertEqual(n1.succeed("stat -c '%a %G' /run/litefs-py").strip(), "750 litefs-py")

with subtest("upgraded from itself: restarted, and what the administrator wrote stays"):
    n1.succeed("echo '#mine' >> /etc/default/litefs-py")
    application_goes_on(INSTALL)
    n1.succeed("systemctl disable --now myapp")
    t.assertEqual(sql(n1, "select a from t"), "1")
    n1.succeed("grep -q '#mine' /etc/default/litefs-py")

with subtest("upgraded where services are not to be restarted"):
    n1.succeed(
        "printf '#!/bin/sh\\nexit 101\\n' > /usr/sbin/policy-rc.d",
        "chmod 755 /usr/sbin/policy-rc.d",
    )
    before = n1.get_unit_property("litefs-py", "MainPID")
    n1.succeed(INSTALL, timeout=60)
    t.assertEqual(n1.get_unit_property("litefs-py", "MainPID"), before)
    n1.succeed("rm /usr/sbin/policy-rc.d")

with subtest("its configuration is where the environment says"):
    n1.succeed(
        "systemctl stop litefs-py",
        "mv /etc/litefs-py/config.yml /etc/litefs-py/other.yml",
        "echo LITEFS_PY_CONFIG=/etc/litefs-py/other.yml >> /etc/default/litefs-py",
        "systemctl start litefs-py",
        timeout=60,
    )
    ready(n1)
    n1.succeed(
        "mv /etc/litefs-py/other.yml /etc/litefs-py/config.yml",
        "sed -i /LITEFS_PY_CONFIG=.*other/d /etc/default/litefs-py",
        "systemctl restart litefs-py",
        timeout=60,
    )
    ready(n1)

with subtest("what the daemon starts is as free as any program, with exec.conf"):
    n1.succeed(f"cat > /root/started.py <<'END'\n{STARTED}\nEND", f"mkdir -p {DROP_IN}")
    started = (
        "[Service]\\nType=oneshot\\nRestart=no\\nExecStart=\\nExecStart=python3 /root/started.py\\n"
    )
    n1.succeed(
        "systemctl stop litefs-py",
        f"printf '{started}' > {DROP_IN}/started.conf",
        "systemctl daemon-reload",
        timeout=60,
    )
    n1.fail("systemctl start litefs-py")
    n1.succeed(f"cp /usr/share/litefs-py/exec.conf {DROP_IN}/", "systemctl daemon-reload")
    n1.succeed("systemctl start litefs-py")
    n1.succeed(
        f"rm -r {DROP_IN}", "systemctl daemon-reload", "systemctl start litefs-py", timeout=60
    )
    ready(n1)

with subtest("disabled stays disabled"):
    n1.succeed("systemctl disable --now litefs-py", INSTALL, timeout=60)
    n1.fail("systemctl is-enabled litefs-py")
    t.assertEqual(n1.get_unit_property("litefs-py", "ActiveState"), "inactive")
    n1.succeed("systemctl enable --now litefs-py", timeout=60)
    ready(n1)

with subtest("AppArmor's local rules for fusermount3 include the package's, once"):
    n1.succeed("mkdir -p /etc/apparmor.d/local", f"printf '# mine' > {LOCAL_RULES}")
    n1.succeed(INSTALL, INSTALL, timeout=60)
    ready(n1)
    rules = "/usr/share/litefs-py/apparmor-fusermount3"
    t.assertEqual(n1.succeed(f"cat {LOCAL_RULES}"), f'# mine\ninclude if exists "{rules}"\n')

with subtest("removed: stopped and unmounted, databases and configuration stay"):
    n1.succeed("dpkg --remove litefs-py", timeout=60)
    n1.fail("pgrep -x litefs-py")
    n1.fail("grep -q ' /litefs fuse' /proc/mounts")
    n1.succeed("test -s /etc/litefs-py/config.yml", "test -d /var/lib/litefs-py/dbs")
    t.assertEqual(n1.succeed(f"cat {LOCAL_RULES}"), "# mine\n")

with subtest("installed again: it goes on"):
    n1.succeed(INSTALL, "systemctl start litefs-py", timeout=60)
    ready(n1)
    t.assertEqual(sql(n1, "select a from t"), "1")

with subtest(
    "purged: no configuration, no key, no group, no mount point; databases are kept and named"
):
    told = n1.succeed("dpkg --purge litefs-py 2>&1", timeout=60)
    t.assertEqual("/var/lib/litefs-py are kept" in told, True, told)
    n1.fail("test -e /etc/litefs-py")
    n1.fail("test -e /etc/default/litefs-py")
    n1.fail("getent group litefs-py")
    n1.fail("test -e /litefs")
    n1.fail("systemctl cat litefs-py")
    n1.succeed("test -d /var/lib/litefs-py/dbs")
    t.assertEqual(n1.succeed("systemctl --failed --no-legend").strip(), "")
