"""Reads the container image, and runs containers by crun as Podman and Docker would."""

import hashlib
import io
import json
import sys
import tarfile

from harness import ROOT, run

# The default capabilities of Podman and Docker that matter here.
CAPABILITIES = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL"]
FUSE = {"path": "/dev/fuse", "type": "c", "major": 10, "minor": 229, "fileMode": 0o666}
# crun needs cgroup2, even on a host that also has cgroup v1.
RUN = (
    "[ -e /sys/fs/cgroup/cgroup.controllers ] || { mount --make-rprivate /sys;"
    " umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; }; "
    'exec crun --cgroup-manager=disabled run --bundle "$@"'
)


def make_image():
    made = run(sys.executable, ROOT / "images" / "packaging" / "oci.py", deadline=120)
    return ROOT / made.stdout.split()[0]


class Unpacked:
    """The files of the image's layout, and their parsed content."""

    def __init__(self, path):
        with tarfile.open(path) as tar:
            self.files = {one.name: tar.extractfile(one).read() for one in tar if one.isfile()}
        self.index = json.loads(self.files["index.json"])
        self.manifest = json.loads(self.blob(self.index["manifests"][0]))
        self.config = json.loads(self.blob(self.manifest["config"]))

    def blob(self, described):
        kind, digest = described["digest"].split(":")
        data = self.files[f"blobs/{kind}/{digest}"]
        assert hashlib.sha256(data).hexdigest() == digest
        assert len(data) == described["size"]
        return data

    def extract(self, root):
        with tarfile.open(fileobj=io.BytesIO(self.blob(self.manifest["layers"][0]))) as tar:
            tar.extractall(root, filter="tar")


def crun_command(bundle, name, arguments, environment, volumes, cap_add=(), devices=(), pid=None):
    """Writes the bundle of a container with the host's network, whose files are in `bundle`/root. A volume is a
    source, a destination and options. With `pid="host"`, it has the host's processes too."""
    namespaces = ["mount", "ipc", "uts"] + ["pid"] * (pid != "host")
    capabilities = [f"CAP_{one}" for one in (*CAPABILITIES, *cap_add)]
    binds = [
        {"type": "bind", "source": str(source), "destination": to, "options": ["rbind", *options]}
        for source, to, *options in volumes
    ]
    spec = {
        "ociVersion": "1.0.2",
        "process": {
            "args": [str(word) for word in arguments],
            "cwd": "/",
            "env": environment,
            "user": {"uid": 0, "gid": 0},
            "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), capabilities),
            "noNewPrivileges": True,
        },
        "root": {"path": str(bundle / "root")},
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
            *binds,
        ],
        "linux": {
            "namespaces": [{"type": kind} for kind in namespaces],
            "devices": [FUSE] if FUSE["path"] in devices else [],
            "rootfsPropagation": "shared" if any("rshared" in one for one in volumes) else "rslave",
        },
    }
    (bundle / "config.json").write_text(json.dumps(spec))
    return [
        "unshare",
        "--mount",
        "--propagation",
        "unchanged",
        "sh",
        "-ec",
        RUN,
        "sh",
        bundle,
        name,
    ]
