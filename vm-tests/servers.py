# The life of Debian's own servers under `app add`, for the scenarios that say `follows: servers`. It follows applications.py.
from dataclasses import dataclass


@dataclass
class Server:
    """`put` and `get` are commands of the server's own client, with {} for a word. `get` succeeds if the word was put."""

    unit: str
    package: str
    user: str
    directories: list
    put: str
    get: str
    configure: str = "true"
    # It has synced what it acknowledges.
    is_durable: bool = True
    # Its package starts it again after an upgrade.
    is_restarted: bool = True

    def knows(self, node, *words):
        for word in words:
            node.wait_until_succeeds(self.get.replace("{}", word) + " 2>&1", timeout=30)

    def learns(self, node, word):
        node.wait_until_succeeds(self.put.replace("{}", word) + " 2>&1", timeout=30)


PSQL = "cd /; runuser -u postgres -- psql -Atc"
POSTGRESQL = Server(
    "postgresql", "postgresql-17", "postgres", ["/var/lib/postgresql"],
    put=f"""{PSQL} "create table if not exists t(w text); insert into t values ('{{}}')" """,
    get=f"{PSQL} 'select * from t' | grep -x {{}}",
)  # fmt: skip


def renumber(node, users):
    """Gives each user and its group the number of another, as an installation in another order does."""
    names = [*users, "redis"]
    numbers = [node.succeed(f"id -u {name}; id -g {name}").split() for name in names]
    spare = [(50000 + at, 50000 + at) for at in range(len(names))]
    for step in (spare, numbers[1:] + numbers[:1]):
        for name, (uid, gid) in zip(names, step, strict=True):
            node.succeed(
                f"u=$(id -u {name}); g=$(id -g {name}); groupmod -g {gid} $(id -gn {name}); "
                f"sed -i -E 's/^({name}:x:)[0-9]+/\\1{uid}/' /etc/passwd; "
                "where='/etc /run /var/lib /var/log /var/cache /var/spool -xdev'; "
                f"find $where -uid $u -exec chown -h {uid} {{}} +; find $where -gid $g -exec chgrp -h {gid} {{}} +"
            )


def pack_later_version(node, package):
    """It has the same files, and the package's real scripts."""
    node.succeed(
        f"cd $(mktemp -d); dpkg-repack --generate --tag=none {package} 2>&1; "
        "sed -i -E 's/^(Version: .*)-([^-]*)$/\\1.1-\\2/' */DEBIAN/control; "
        f"dpkg-deb -Znone --build * /share/{package}.deb 2>&1"
    )


def upgrade(node, package):
    said(
        node, f"DEBIAN_FRONTEND=noninteractive dpkg --force-depends --install /share/{package}.deb"
    )


def live(*servers):
    set_up(n1, n2, n3)
    renumber(n3, [server.user for server in servers])
    for server in servers:
        pack_later_version(n2, server.package)
        for node in machines:
            node.succeed(server.configure, f"systemctl enable --now {server.unit} 2>&1")
    serve(n2, n3)

    for server in servers:
        name = server.unit
        with subtest(f"{name} needs only its unit"):
            server.learns(n1, "plain")
            told = said(n1, f"litefs-py app add {name} --unit {name} --lease 10s --yes")
            t.assertIn("has to listen on", told)
            t.assertIn(f"{name} is running on n1, with standbys on n2, n3", told)
            t.assertIn(f"litefs-py app test {name}", told)
            t.assertEqual(application(n1, name)["proven_on"], ["n1"])
            server.knows(n1, "plain")
            server.learns(n1, "added")
            for directory in server.directories:
                t.assertIn(f"{directory}: {directory}.before-litefs-py", told)
                n1.succeed(
                    f"findmnt {directory} | grep -w fuse.litefs-py",
                    f"ls {directory}.before-litefs-py",
                )
                is_covered(n2, directory)

        with subtest(f"{name} works on each machine, whatever the number of its user"):
            said(n2, f"litefs-py app test {name}", timeout=240)
            retry(lambda _, name=name: len(application(n2, name).get("proven_on", [])) == 3, 10)
            n1.succeed(f"litefs-py app move {name} --to n3", timeout=70)
            server.learns(n3, "moved")
            for directory in server.directories:
                n3.succeed(f"find {directory} -user {server.user} | grep .")
                n3.succeed(f'test -z "$(find {directory} ! -user {server.user} ! -user root)"')

    with subtest("they lose their machine"):
        t.assertNotIn("not protected", said(n1, "litefs-py app list"))
        n3.crash()
        for server in servers:
            retry(lambda _, it=server: application(n1, it.unit)["node"] in ("n1", "n2"), 60)
            holder = until_running(n1, server.unit, standbys=1)
            server.knows(holder, "plain", "added", *["moved"] * server.is_durable)
        n3.start()

    for server in servers:
        name = server.unit
        with subtest(f"{name} is upgraded, and the older version does not take over"):
            holder = until_running(n1, name, standbys=2)
            last = n1 if holder is n2 else n2
            upgrade(n3, server.package)
            is_covered(n3, server.directories[0])
            upgrade(holder, server.package)
            if not server.is_restarted:
                until_listed(n1, f"somebody has stopped {name}.service")
                holder.succeed(f"systemctl start {name}")
            until_listed(n1, f"{name}: {last.name} is no standby: its {server.package} ")
            t.assertEqual(until_running(n1, name, standbys=1), holder)
            server.learns(holder, "upgraded")
            upgrade(last, server.package)
            until_running(n1, name, standbys=2)

        with subtest(f"{name} is handed back on the machine with the other numbers"):
            start = said(n3, f"litefs-py app remove {name} --copy-to /root/{name} --yes")
            n3.succeed(f"{start.splitlines()[-1]} 2>&1")
            server.knows(n3, "plain", "added", "upgraded")
            server.learns(n3, "back")
            for node in machines:
                node.wait_until_fails(f"findmnt {server.directories[0]}", timeout=30)
            n3.succeed(f"systemctl stop {name}")
