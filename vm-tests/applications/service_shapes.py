# machines: n1 n2 n3
# engines: embedded
# wants: time
# Units in the shape of eight services of nixpkgs are added as they are, and move from n1 to n2. n3 only votes.

# It records each start in a database in its first argument, with its version and its credential.
STAND_IN = """
#!/bin/sh -e
secret=$(cat "${CREDENTIALS_DIRECTORY:-/none}/secret" 2>/dev/null || true)
sqlite3 -cmd '.timeout 20000' "$1/app.db" "pragma journal_mode=wal;
    create table if not exists starts(machine, version, secret);
    insert into starts values ('$(uname -n)', '${VERSION:-1}', '$secret')"
exec sleep infinity
"""
COMMON = """
CapabilityBoundingSet=
LockPersonality=true
PrivateDevices=true
ProtectClock=true
ProtectControlGroups=true
ProtectHome=true
ProtectHostname=true
ProtectKernelLogs=true
ProtectKernelModules=true
ProtectKernelTunables=true
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6
RestrictNamespaces=true
RestrictRealtime=true
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged
"""
HARDENED = f"{COMMON} NoNewPrivileges=true\n PrivateTmp=true\n ProtectProc=invisible\n RestrictSUIDSGID=true\n"
STRICT = f"{HARDENED} ProtectSystem=strict\n MemoryDenyWriteExecute=true\n"
PRIVATE = f"{STRICT} PrivateUsers=true\n PrivateMounts=true\n ProcSubset=pid\n"
AT_BOOT = "[Install]\nWantedBy=multi-user.target"
PAPERLESS = f"""{PRIVATE}
    User=paperless
    SupplementaryGroups=redis-paperless
    CacheDirectory=paperless
    ReadWritePaths=/var/lib/paperless/consume /var/lib/paperless /var/lib/paperless/media
    Restart=on-failure
    UMask=0066
"""
AFTER_SCHEDULER = """
    [Unit]
    After=paperless-scheduler.service
    BindsTo=paperless-scheduler.service
    JoinsNamespaceOf=paperless-task-queue.service
"""


def forge(name):
    home = f"/var/lib/{name}"
    return f"""{PRIVATE}
        User={name}
        Group={name}
        WorkingDirectory={home}
        ReadWritePaths={home}/custom {home}/dump {home}/repositories {home}
        RuntimeDirectory={name}
        Restart=always
        UMask=0027
        ExecStart=stand-in {home}
        {AT_BOOT}
    """


UNITS = {
    "vaultwarden.service": f"""[Service] {PRIVATE}
        User=vaultwarden
        Group=vaultwarden
        StateDirectory=vaultwarden
        StateDirectoryMode=0700
        Restart=always
        UMask=0077
        ExecStart=stand-in /var/lib/vaultwarden
        {AT_BOOT}""",
    "forgejo.service": f"""[Unit]
        Requires=forgejo-secrets.service
        After=forgejo-secrets.service
        [Service]
        LoadCredential=secret:/var/lib/forgejo/custom/secret
        {forge("forgejo")}""",
    "forgejo-secrets.service": """[Service]
        Type=oneshot
        RemainAfterExit=true
        User=forgejo
        Group=forgejo
        ReadWritePaths=/var/lib/forgejo/custom
        UMask=0077
        ExecStart=sh -c 'cd /var/lib/forgejo/custom; test -s secret || echo of-%H > secret'""",
    "gitea.service": f"[Service] {forge('gitea')}",
    "gitea-dump.service": """[Service]
        Type=oneshot
        User=gitea
        WorkingDirectory=/var/lib/gitea/dump
        ExecStart=touch %H""",
    "gitea-dump.timer": """[Unit]
        PartOf=gitea-dump.service
        [Timer]
        OnActiveSec=1
        AccuracySec=1
        [Install]
        WantedBy=timers.target""",
    "grafana.service": f"""[Service] {HARDENED}
        ProtectSystem=full
        User=grafana
        WorkingDirectory=/srv/grafana
        RuntimeDirectory=grafana
        Restart=on-failure
        UMask=0027
        ExecStartPre=ln -fsn /usr/share conf
        ExecStart=stand-in /srv/grafana
        {AT_BOOT}""",
    "home-assistant.service": f"""[Service] {STRICT}
        User=hass
        Group=hass
        WorkingDirectory=/var/lib/hass
        ReadWritePaths=/var/lib/hass
        KillSignal=SIGINT
        Restart=on-failure
        UMask=0077
        ExecStart=stand-in /var/lib/hass""",
    "home-assistant.target": f"""[Unit]
        Wants=home-assistant.service
        After=home-assistant.service
        {AT_BOOT}""",
    "navidrome.service": f"""[Service] {COMMON}
        PrivateUsers=true
        User=navidrome
        Group=navidrome
        StateDirectory=navidrome
        WorkingDirectory=/var/lib/navidrome
        RuntimeDirectory=navidrome
        RootDirectory=/run/navidrome
        BindReadOnlyPaths=/etc /usr /bin /lib -/lib64
        UMask=0066
        ExecStart=stand-in /var/lib/navidrome
        {AT_BOOT}""",
    "paperless-web.service": f"""{AFTER_SCHEDULER}[Service] {PAPERLESS}
        ExecStart=stand-in /var/lib/paperless""",
    "paperless-consumer.service": f"""{AFTER_SCHEDULER}[Service] {PAPERLESS}
        ExecStart=stand-in /var/lib/paperless/consume""",
    "paperless-task-queue.service": f"""[Unit]
        After=paperless-scheduler.service
        [Service] {PAPERLESS}
        ExecStart=stand-in /var/lib/paperless/media""",
    "paperless-scheduler.service": f"""[Unit]
        After=redis-paperless.service
        Wants=paperless-consumer.service paperless-web.service paperless-task-queue.service
        RequiresMountsFor=/var/lib/paperless/consume /var/lib/paperless /var/lib/paperless/media
        [Service] {PAPERLESS}
        ExecStart=sleep infinity
        {AT_BOOT}""",
    "redis-paperless.service": f"""[Service] {PRIVATE}
        User=redis-paperless
        Group=redis-paperless
        StateDirectory=redis-paperless
        StateDirectoryMode=0700
        RuntimeDirectory=redis-paperless
        UMask=0077
        ExecStart=stand-in /var/lib/redis-paperless
        {AT_BOOT}""",
    "uptime-kuma.service": f"""[Service] {HARDENED}
        DynamicUser=true
        PrivateUsers=true
        StateDirectory=uptime-kuma
        StateDirectoryMode=750
        Restart=on-failure
        UMask=27
        ExecStart=stand-in /var/lib/uptime-kuma
        {AT_BOOT}""",
}
# Each application's units, and the directories in which they record their starts.
SHAPES = {
    "vaultwarden": (["vaultwarden.service"], ["/var/lib/vaultwarden"]),
    "forgejo": (["forgejo.service", "forgejo-secrets.service"], ["/var/lib/forgejo"]),
    "gitea": (["gitea.service", "gitea-dump.service", "gitea-dump.timer"], ["/var/lib/gitea"]),
    "grafana": (["grafana.service"], ["/srv/grafana"]),
    "home-assistant": (["home-assistant.service"], ["/var/lib/hass"]),
    "navidrome": (["navidrome.service"], ["/var/lib/navidrome"]),
    "paperless": (
        [unit for unit in UNITS if "paperless" in unit],
        [f"/var/lib/{part}" for part in ("paperless", "paperless/consume", "paperless/media", "redis-paperless")],
    ),
    "uptime-kuma": (["uptime-kuma.service"], ["/var/lib/private/uptime-kuma"]),
}  # fmt: skip
USERS = "vaultwarden forgejo gitea grafana hass navidrome paperless redis-paperless".split()
DIRECTORIES = {
    "forgejo": ["/var/lib/forgejo", *(f"/var/lib/forgejo/{part}" for part in ("custom", "dump", "repositories"))],
    "gitea": ["/var/lib/gitea", *(f"/var/lib/gitea/{part}" for part in ("custom", "dump", "repositories"))],
    "paperless": ["/var/lib/paperless", "/var/lib/paperless/consume", "/var/lib/paperless/media"],
}  # fmt: skip
HOMES = {"grafana": "/srv/grafana", "hass": "/var/lib/hass"}
LASTING = [unit for unit, text in UNITS.items() if "stand-in" in text or "sleep" in text]
ENABLED = " ".join(unit for unit, text in UNITS.items() if "[Install]" in text)
# The machines share their processors with all these guards.
LEASE = "--lease 20s"


def put_unit(node, name, text):
    lines = text.replace("ExecStart=stand-in", "ExecStart=/usr/local/bin/stand-in").splitlines()
    put(node, f"/etc/systemd/system/{name}", "".join(f"{line.strip()}\n" for line in lines))


def install(node, users):
    """The users get their numbers in this order."""
    put(node, "/usr/local/bin/stand-in", STAND_IN)
    for number, user in enumerate(users, 500):
        node.succeed(f"groupadd -g {number} {user}; useradd -r -u {number} -g {user} {user}")
    for user, home in HOMES.items():
        node.succeed(f"install -d -m 0700 -o {user} -g {user} {home}")
    rules = [f"d {path} 0750 {user} {user}\n" for user in DIRECTORIES for path in DIRECTORIES[user]]
    put(node, "/etc/tmpfiles.d/shapes.conf", "".join(rules))
    for name, text in UNITS.items():
        put_unit(node, name, text)
    node.succeed(
        "chmod +x /usr/local/bin/stand-in",
        "systemd-tmpfiles --create shapes.conf",
        f"systemctl enable {ENABLED} 2>&1",
    )


def until_recorded(node, directory, wanted, column="machine"):
    query = f"select group_concat({column}, ' ') from starts"
    node.wait_until_succeeds(
        f"test -s {directory}/app.db && test \"$(sqlite3 -cmd '.timeout 20000' {directory}/app.db "
        f'"{query}")" = "{wanted}"',
        timeout=60,
    )


def on_mount(name, directory):
    return f"/litefs/{name}/host{directory}"


def until_started(node, unit):
    """Returns its main process, once that has recorded its start."""
    main = f"$(systemctl show --value --property MainPID {unit})"
    return node.wait_until_succeeds(f"grep -qx sleep /proc/{main}/comm && echo {main}", timeout=60)


def sandbox(node, unit):
    """What systemd says about the unit's sandbox, and what the kernel says about its process."""
    process = f"/proc/{until_started(node, unit).strip()}"
    return node.succeed(
        f"systemd-analyze security {unit}",
        f"grep -E '^(Cap|NoNewPrivs|Seccomp|Umask)' {process}/status",
        f"grep -c '^Uid:.0' {process}/status || true",
    )


def active(node):
    return [unit for unit in LASTING if node.get_unit_property(unit, "ActiveState") == "active"]


set_up(n1, n2, n3)
install(n1, USERS)
install(n2, reversed(USERS))
n1.succeed(f"systemctl start {ENABLED}")
plain = {unit: sandbox(n1, unit) for unit in LASTING}
# A package starts its service when it is installed.
n2.succeed("systemctl start vaultwarden")
serve(n2)

with subtest("a writable directory that is not the service's state needs a decision"):
    put_unit(n1, "media.service", "[Service]\nReadWritePaths=/srv\nExecStart=sleep infinity")
    refused(n1, "litefs-py app add media --unit media --yes", "--replicate /srv")

with subtest("they are added with their data"):
    # All at once, because each command waits for n3 to become a standby.
    commands = ""
    for name, (units, _) in SHAPES.items():
        options = " ".join(f"--unit {unit}" for unit in units)
        commands += f"{name} {options} {LEASE} --yes\n"
    put(n1, "/root/commands", commands)
    said(n1, "xargs -a /root/commands -L 1 -P 8 litefs-py app add", timeout=200)
    for name, (_, directories) in SHAPES.items():
        t.assertEqual(until_running(n3, name, standbys=1), n1)
        for directory in directories:
            until_recorded(n3, on_mount(name, directory), "n1 n1")

with subtest("none starts on the standby"):
    n2.execute(f"systemctl start {' '.join(UNITS)}")
    t.assertEqual(active(n2), [])
    n2.fail("test -e /var/lib/forgejo/custom/secret", "test -e /var/lib/gitea/dump/n2")

for name, (units, directories) in SHAPES.items():
    with subtest(f"{name} moves to a machine where its user has another number"):
        said(n3, f"litefs-py app move {name} --to n2")
        for directory in directories:
            until_recorded(n3, on_mount(name, directory), "n1 n1 n2")
        for unit in set(units) & set(LASTING):
            t.assertEqual(sandbox(n2, unit), plain[unit])
            process = until_started(n2, unit).strip()
            root = f"findmnt --task {process} --noheadings --output VFS-OPTIONS --mountpoint /"
            n2.succeed(f"{root} | tail -1 | grep ^ro")

with subtest("their companions have moved with them"):
    t.assertEqual((active(n1), active(n2)), ([], LASTING))
    until_recorded(n3, on_mount("forgejo", "/var/lib/forgejo"), "of-n1 of-n1 of-n1", "secret")
    n3.wait_for_file(on_mount("gitea", "/var/lib/gitea/dump/n2"), timeout=30)
    n1.fail("systemctl is-active gitea-dump.timer")
    for _, (directory, *_) in SHAPES.values():
        is_covered(n1, directory)
        n2.succeed(f"findmnt {directory} | grep -w fuse.litefs-py")

with subtest("a restart with a slow migration succeeds"):
    grants = application(n3, "vaultwarden")["grants"]
    recorded = on_mount("vaultwarden", "/var/lib/vaultwarden")
    put_unit(n2, "vaultwarden.service.d/slow.conf", "[Service]\nExecStartPre=sleep 3")
    n2.succeed("systemctl daemon-reload", "systemctl restart vaultwarden")
    until_recorded(n3, recorded, "n1 n1 n2 n2")

with subtest("a stop, a change, a reload and a start run the new version"):
    n2.succeed("systemctl stop vaultwarden", "sleep 3")
    put_unit(n2, "vaultwarden.service.d/slow.conf", "[Service]\nEnvironment=VERSION=2")
    n2.succeed("systemctl daemon-reload", "systemctl start vaultwarden")
    until_recorded(n3, recorded, "1 1 1 1 2", "version")
    t.assertEqual(until_running(n3, "vaultwarden", standbys=1), n2)
    t.assertEqual(application(n3, "vaultwarden")["grants"], grants)

with subtest("a restart of one of several units succeeds"):
    n2.succeed("systemctl restart paperless-scheduler")
    until_recorded(n3, on_mount("paperless", "/var/lib/paperless"), "n1 n1 n2 n2")
    until_recorded(n3, on_mount("paperless", "/var/lib/redis-paperless"), "n1 n1 n2")

with subtest("a reboot of the standby starts nothing"):
    n1.shutdown()
    n1.start()
    n1.wait_for_unit("multi-user.target", timeout=120)
    for name in SHAPES:
        t.assertEqual(until_running(n3, name, standbys=1), n2)
    t.assertEqual(active(n1), [])
    t.assertEqual(n1.succeed("systemctl --failed --no-legend"), "")
    for _, (directory, *_) in SHAPES.values():
        is_covered(n1, directory)
    until_recorded(n1, "/var/lib/vaultwarden.before-litefs-py", "n1")

with subtest("a service starts again when its guard is gone and the cluster has forgotten it"):
    unit = "[Service]\nStateDirectory=solo\nExecStart=stand-in /var/lib/solo"
    put_unit(n3, "solo.service", unit)
    put(n3, "/usr/local/bin/stand-in", STAND_IN)
    n3.succeed("chmod +x /usr/local/bin/stand-in", "systemctl daemon-reload")
    n3.succeed(f"systemd-run --unit=solo-guard litefs-py run solo --unit solo {LEASE} 2>&1")
    until_recorded(n3, on_mount("solo", "/var/lib/solo"), "n3")
    n3.succeed("systemctl stop solo-guard", "systemctl start solo")
    n3.fail("systemctl is-active solo")
    n3.succeed("litefs-py app forget solo", "systemctl start solo")
    until_started(n3, "solo")

for name in ("forgejo", "uptime-kuma", "home-assistant"):
    with subtest(f"{name} is handed back as a plain service, with its present data"):
        (unit, *_), (directory,) = SHAPES[name]
        start = said(n1, f"litefs-py app remove {name} --copy-to /root/{name} --yes")
        n1.succeed(f"{start.splitlines()[-1]} 2>&1")
        t.assertEqual(sandbox(n1, unit), plain[unit])
        until_recorded(n1, directory, "n1 n1 n2 n1")
        n1.fail(f"findmnt {directory}", f"systemctl cat {unit} | grep litefs-py")
        n1.succeed(f"systemctl list-dependencies --all --plain multi-user.target | grep {unit}")
        n2.fail(f"systemctl list-dependencies --all --plain multi-user.target | grep {unit}")
        n2.fail(f"systemctl is-active {unit}")
