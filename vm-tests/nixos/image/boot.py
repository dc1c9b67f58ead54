# ruff: noqa: E402, F821
# Three guests boot the qcow2 with one seed, and their application survives a power cut. nixos/image-check.nix defines
# the names in capitals. The guests have no back door, so the client reaches them only as a user would.
import os
import shlex
import subprocess

ADDRESSES = {"n1": "192.168.1.11", "n2": "192.168.1.12", "n3": "192.168.1.13"}
CLUSTER = """
cluster: home
machines:
  - {name: n1, address: 192.168.1.11/24, mac: "52:54:00:12:34:01"}
  - {name: n2, address: 192.168.1.12/24, mac: "52:54:00:12:34:02"}
  - {name: n3, address: 192.168.1.13/24, mac: "52:54:00:12:34:03"}
ssh_keys: ["KEY"]
applications:
  web: {compose: ./web/compose.yaml, address: 192.168.1.50/24}
"""
COMPOSE = """
services:
  web:
    build: .
    command: [/busybox, sh, -c, "echo start >> /data/starts && exec /busybox httpd -f -h /data"]
    ports: ["8080:80"]
    volumes: ["data:/data"]
volumes:
  data:
"""
DOCKERFILE = "FROM scratch\nCOPY busybox /busybox"
STARTS = "curl -sSf -m 5 http://192.168.1.50:8080/starts | wc -l"
# Each guest has another kind of disk.
DISKS = {
    "n1": "-device virtio-blk-pci,drive=root",
    "n2": "-device nvme,serial=root,drive=root",
    "n3": "-device qemu-xhci -device usb-storage,drive=root",
}


def ssh(name: str, command: str) -> str:
    options = "-o BatchMode=yes -o ConnectTimeout=5 -o StrictHostKeyChecking=accept-new"
    return f"ssh -n -i /root/key {options} root@{ADDRESSES[name]} {shlex.quote(command)}"


def guest(name: str, seed: str | None) -> QemuMachine:
    """Without a seed, it boots the disk that it had before, and its drive is empty."""
    disk = os.path.abspath(f"{name}.qcow2")
    if seed:
        subprocess.run(
            [QEMU_IMG, "create", "-f", "qcow2", "-F", "qcow2", "-b", IMAGE, disk], check=True
        )
    command = [
        f"{QEMU} -m 2048 -smp 2",
        f"-drive if=pflash,format=raw,unit=0,readonly=on,file={FIRMWARE}",
        f"-drive if=none,id=root,format=qcow2,file={disk} {DISKS[name]},bootindex=1",
        "-drive if=none,id=seed,readonly=on" + (f",format=raw,file={seed}" if seed else ""),
        "-device virtio-scsi-pci -device scsi-cd,drive=seed",
        '-netdev vde,id=lan,sock="$QEMU_VDE_SOCKET_1"',
        f"-device virtio-net-pci,netdev=lan,mac=52:54:00:12:34:0{name[1]}",
    ]
    machine = create_machine(" ".join(command), name=name)
    # The driver ends the machines in this list.
    driver.machines_qemu.append(machine)
    return machine


with subtest("write the file, and make the seed"):
    client.wait_for_unit("multi-user.target", timeout=300)
    key = client.succeed("ssh-keygen -q -t ed25519 -N '' -f /root/key && cat /root/key.pub").strip()
    files = {
        "cluster.yml": CLUSTER.replace("KEY", key),
        "web/compose.yaml": COMPOSE,
        "web/Dockerfile": DOCKERFILE,
    }
    client.succeed(f"install -D {BUSYBOX} web/busybox")
    for path, text in files.items():
        client.succeed(f"echo {shlex.quote(text)} > {path}")
    client.succeed("litefs-py seed cluster.yml")
    client.copy_from_machine("/tmp/seed/seed.iso")

with subtest("boot the machines, and reach the application"):
    guests = {name: guest(name, str(driver.out_dir / "seed.iso")) for name in ADDRESSES}
    for one in guests.values():
        one.start()
    client.wait_until_succeeds(f"test $({STARTS}) -ge 1", timeout=900)
    for name in guests:
        client.wait_until_succeeds(ssh(name, f"uname -n | grep -x {name}"), timeout=300)
        client.succeed(ssh(name, "test $(df --output=avail -BG / | tr -dc 0-9) -ge 20"))

with subtest("the machine that runs it loses its power"):
    with_a_standby = "litefs-py app list | grep -oE 'running +n[123] +n[123]'"
    running = client.wait_until_succeeds(ssh("n1", with_a_standby), timeout=300).split()[1]
    before = int(client.succeed(STARTS))
    guests[running].crash()
    client.wait_until_succeeds(f"test $({STARTS}) -gt {before}", timeout=180)

with subtest("it boots without the seed, and keeps its name, its host key and its place"):
    guests[running] = guest(running, None)
    guests[running].start()
    is_ready = f"uname -n | grep -x {running} && curl -sf http://127.0.0.1:8008/readiness"
    # The client knows the old key, and refuses another one.
    client.wait_until_succeeds(ssh(running, is_ready), timeout=600)
    client.succeed(
        ssh(
            running,
            "grep -x 1 /run/cloud-init/.ds-identify.result && ! systemctl is-active cloud-init",
        )
    )

for one in guests.values():
    one.crash()
