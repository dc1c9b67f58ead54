"""The Debian that the machines run: made once by mmdebstrap or debootstrap, kept in target/debian; and
upon it a layer with the package, made anew for each package.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KEPT = ROOT / "target" / "debian"
# The suite of each release. Debian 12 has systemd 252, and Debian 13 has 257.
SUITES = {"12": "bookworm", "13": "trixie"}
DEFAULT = "12"
# This stands for a release too: Debian 13 with a Docker engine, and with what the containers of the scenarios run.
DOCKER = "docker"
FOR_DOCKER = [
    "docker.io", "docker-cli", "docker-compose", "iptables", "docker-registry", "s6", "redis-server", "git",
    "postgresql", "nginx", "dpkg-repack",
]  # fmt: skip
# The same with more of Debian's servers, and their clients.
SERVERS = "servers"
FOR_SERVERS = [
    "mariadb-server", "prometheus", "mosquitto", "mosquitto-clients", "radicale", "pdns-server", "pdns-backend-sqlite3",
    "bind9-dnsutils", "mumble-server", "openssl", "ntfy",
]  # fmt: skip
# Debian 13 for the guests of qemu/direct.py. NixOS has systemd-coredump too.
GUESTS = "guests"
FOR_GUESTS = ["kmod", "systemd-coredump"]
# Debian 13 in place of the public images that the examples in python/examples are based on.
IMAGE = "image"
FOR_IMAGE = ["python3", "python3-pip", "python-is-python3", "fuse3", "haproxy", "caddy"]
# Debian 13 with the packages of these mail programs in /root/mail. They exclude each other, so a scenario installs them in turn.
MAIL = "mail"
MAIL_PROGRAMS = ["dma", "exim4-daemon-light", "postfix"]
# A scenario enables those that it needs.
DISABLED = [
    "postgresql", "nginx", "mariadb", "prometheus", "mosquitto", "radicale", "pdns", "mumble-server", "ntfy",
]  # fmt: skip
# Beyond the smallest Debian: systemd, what the package depends on, and what scenarios and their load use.
INCLUDED = [
    "systemd", "systemd-sysv", "dbus", "iproute2", "nftables", "python3-minimal", "python3", "sqlite3",
    "curl", "netcat-openbsd", "procps", "e2fsprogs", "fuse3", "ca-certificates", "passwd",
]  # fmt: skip
# For the scenarios that NixOS does not run.
DEBIAN_ONLY = ["ifupdown"]
# These units are useless in a container that lives for a few minutes.
MASKED = [
    "apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_all.timer",
    "fstrim.timer", "systemd-firstboot.service", "e2scrub_reap.service", "systemd-update-utmp.service",
    "systemd-update-utmp-runlevel.service", "systemd-networkd-wait-online.service",
    "docker-registry.service", "redis-server.service",
]  # fmt: skip


def missing(release):
    """Returns the reason why no Debian exists or can be created, or nothing."""
    if base_directory(release).exists() or os.environ.get("LITEFS_PY_DEBIAN") or maker():
        return None
    return (
        "there is no mmdebstrap or debootstrap to make a Debian with (LITEFS_PY_DEBIAN names one)"
    )


def maker():
    return next((name for name in ("mmdebstrap", "debootstrap") if shutil.which(name)), None)


def contents(release):
    """Returns the suite and the packages."""
    if release == DOCKER:
        return SUITES["13"], INCLUDED + FOR_DOCKER
    if release == SERVERS:
        return SUITES["13"], INCLUDED + FOR_DOCKER + FOR_SERVERS
    if release == GUESTS:
        return SUITES["13"], INCLUDED + FOR_GUESTS
    if release == MAIL:
        return SUITES["13"], [*INCLUDED, "debconf"]
    if release == IMAGE:
        return SUITES["13"], FOR_IMAGE
    return SUITES[release], INCLUDED + DEBIAN_ONLY


def hooks(release):
    """Returns the options with which mmdebstrap downloads the packages that a scenario installs."""
    script = (
        'kept="$1/root/mail/{0}"; mkdir -p "$kept/partial"; APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" apt-get install '
        '--yes --download-only -o Dir::Cache::archives="$kept" -o APT::Sandbox::User=root {0}'
    )
    programs = MAIL_PROGRAMS if release == MAIL else []
    return [f"--customize-hook={script.format(program)}" for program in programs]


def base_directory(release):
    wanted = f"{contents(release)} {MASKED}{''.join(hooks(release))}"
    return KEPT / f"debian-{hashlib.sha256(wanted.encode()).hexdigest()[:12]}"


def base(release):
    """The directory of a Debian; LITEFS_PY_DEBIAN names another one. The first time takes minutes."""
    if named := os.environ.get("LITEFS_PY_DEBIAN"):
        return Path(named)
    directory = base_directory(release)
    if not directory.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        # Steps that run at the same time may need the same Debian, and all write one log.
        with open(KEPT / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not directory.exists():
                make(release, directory)
    return directory


def make(release: str, directory: Path) -> None:
    where = directory.relative_to(ROOT)
    print(f"making a Debian {release} in {where}, once; some minutes", flush=True)
    new = directory.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    with open(KEPT / "debian.log", "w") as log:
        suite, packages = contents(release)
        options = ["--variant=minbase", f"--include={','.join(packages)}", *hooks(release)]
        done = subprocess.run([maker(), *options, suite, new], stdout=log, stderr=log)
    if done.returncode:
        shutil.rmtree(new, ignore_errors=True)
        raise SystemExit(f"{maker()} could not make a Debian: see {KEPT / 'debian.log'}")
    settle(new)
    new.rename(directory)


def settle(directory):
    """Puts the system into the state before a first boot."""
    (directory / "etc/machine-id").write_text("uninitialized\n")
    (directory / "etc/hostname").unlink(missing_ok=True)
    (directory / "var/log/journal").mkdir(parents=True, exist_ok=True)
    units = directory / "etc/systemd/system"
    for unit in MASKED:
        (units / unit).unlink(missing_ok=True)
        (units / unit).symlink_to("/dev/null")
    presets = directory / "etc/systemd/system-preset"
    presets.mkdir(exist_ok=True)
    # A first boot enables every unit that no preset disables (systemd.preset(5)).
    (presets / "10-scenarios.preset").write_text(
        "".join(f"disable {it}.service\n" for it in DISABLED)
    )
    for name in DISABLED:
        (units / "multi-user.target.wants" / f"{name}.service").unlink(missing_ok=True)
    default = units / "default.target"
    default.unlink(missing_ok=True)
    default.symlink_to("/lib/systemd/system/multi-user.target")


def layer_of(package, directory, lower, programs=(), site=None):
    """Installs the package upon `lower`, and other programs and a directory of Python packages if they are given; what that
    changed is in the directory that is answered. In /root of the machines: the package, and an earlier one."""
    upper, work, merged = (directory / name for name in ("upper", "work", "merged"))
    for made in (upper, work, merged):
        made.mkdir(parents=True)
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, merged], check=True)
    try:
        shutil.copyfile(package, merged / "root" / "litefs-py.deb")
        shutil.copyfile(earlier_than(package, directory), merged / "root" / "litefs-py-earlier.deb")
        for name, program in programs:
            shutil.copyfile(program, merged / "usr/bin" / name)
            (merged / "usr/bin" / name).chmod(0o755)
        if site:
            project = ROOT / "python" / "examples" / "django"
            shutil.copytree(site, merged / "opt/site")
            shutil.copytree(project, merged / "opt/project")
        done = subprocess.run(
            ["chroot", merged, "dpkg", "--install", "/root/litefs-py.deb"],
            capture_output=True,
            text=True,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"},
        )
        if done.returncode:
            raise SystemExit(f"the package cannot be installed: {done.stdout}{done.stderr}")
    finally:
        subprocess.run(["umount", merged], check=True)
    return upper


def use_newest_docker(layer, compose):
    """Gives the machines what a new installation of Docker has: this Compose, and containerd's image store."""
    plugin = layer / "usr/local/lib/docker/cli-plugins/docker-compose"
    drop_in = layer / "etc/systemd/system/docker.service.d/store.conf"
    for file in (plugin, drop_in):
        file.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(compose, plugin)
    # Some scenarios write daemon.json themselves.
    drop_in.write_text("[Service]\nEnvironment=TEST_INTEGRATION_USE_SNAPSHOTTER=1\n")


def earlier_than(package, directory):
    """Returns the package that LITEFS_PY_EARLIER_PACKAGE names, or else the same package with a lower version."""
    if named := os.environ.get("LITEFS_PY_EARLIER_PACKAGE"):
        return Path(named)
    unpacked, made = directory / "unpacked", directory / "earlier.deb"
    subprocess.run(["dpkg-deb", "--raw-extract", package, unpacked], check=True)
    control = unpacked / "DEBIAN" / "control"
    lines = control.read_text().splitlines()
    changed = ["Version: 0.0.1-1" if line.startswith("Version: ") else line for line in lines]
    control.write_text("\n".join(changed) + "\n")
    build = ["dpkg-deb", "--root-owner-group", "-Znone", "--build", unpacked, made]
    subprocess.run(build, check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(unpacked)
    return made
