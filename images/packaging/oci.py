#!/usr/bin/env python3
"""Makes a container image of the static program: target/packages/litefs-py_VERSION_ARCH.oci.tar.

An OCI image layout in a tar (github.com/opencontainers/image-spec, image-layout.md), for `podman load` and
`skopeo copy oci-archive:…`; with the manifest.json beside it that `docker load` reads, as `docker save` writes both.
One layer, with the program, the directories that it uses, and the CA certificates for HTTPS: Mozilla's, or the PEM file that
LITEFS_PY_CA_BUNDLE names. With Go, it also has LiteFS and a fusermount3 for it. LITEFS_PY_ARCH names another architecture.
No container daemon and no Nix; standard library only.
"""

import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from common import (
    BUILT,
    LEVEL,
    MACHINE,
    architecture,
    build_litefs,
    library_files,
    license_files,
    litefs_files,
    made_whole,
    named,
    packaged_program,
    time_of_the_source,
    version,
)

# images/container.nix makes its image from the same description. The command is `node --restart`, whose first process
# starts the node again and keeps the mount until then. `Healthcheck` is Docker's addition to the specification, and its
# times are in nanoseconds.
DESCRIBED = json.loads(Path(__file__).with_name("container.json").read_text())
# Mozilla's authorities, in Debian's package ca-certificates. The bundle in /etc/ssl would also have those that the
# administrator of the building machine has added.
AUTHORITIES = Path("/usr/share/ca-certificates/mozilla")

MEDIA = "application/vnd.oci.image"
# The name of the image in a container engine.
NAME = f"litefs-py:{version()}"


def entry(name, kind, mode, seconds, size=0):
    info = tarfile.TarInfo(name)
    info.type, info.mode, info.mtime, info.size = kind, mode, seconds, size
    return info


def certificates():
    """The authorities that backups and webhooks trust."""
    named_bundle = os.environ.get("LITEFS_PY_CA_BUNDLE")
    files = [Path(named_bundle)] if named_bundle else sorted(AUTHORITIES.glob("*.crt"))
    bundle = b"".join(file.read_bytes().rstrip() + b"\n" for file in files if file.is_file())
    if b"-----BEGIN CERTIFICATE-----" not in bundle:
        raise SystemExit(
            f"there are no CA certificates in {named_bundle or AUTHORITIES}: install Debian's "
            "ca-certificates, or name a PEM file in LITEFS_PY_CA_BUNDLE"
        )
    return bundle


def fusermount(machine: str) -> bytes:
    """Builds the program through which LiteFS mounts."""
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory) / "fusermount3"
        build_litefs.go_build(machine, Path(__file__).with_name("fusermount"), ".", program)
        return program.read_bytes()


def engine_files() -> dict[str, tuple[bytes, int]]:
    """Returns the content and the mode of each file that `engine: litefs` needs."""
    files = litefs_files("usr/bin/litefs")
    if files:
        try:
            files["usr/bin/fusermount3"] = (fusermount(MACHINE), 0o755)
        except build_litefs.BuildError as error:
            warning = f"warning: fusermount3 is left out, so LiteFS cannot mount: {error}"
            print(warning, file=sys.stderr)
    return files


def layer(program, seconds, more=()):
    """The root file system, as a tar. `more` has the files besides those of container.json."""
    files = {name: (text.encode(), 0o644) for name, text in DESCRIBED["files"].items()}
    files[DESCRIBED["certificates"]] = (certificates(), 0o644)
    files[DESCRIBED["program"]] = (program.read_bytes(), 0o755)
    files.update(more)
    parents = {str(parent): "755" for name in files for parent in Path(name).parents[:-1]}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, mode in sorted((parents | DESCRIBED["folders"]).items()):
            tar.addfile(entry(name, tarfile.DIRTYPE, int(mode, 8), seconds))
        for name, (data, mode) in files.items():
            info = entry(name, tarfile.REGTYPE, mode, seconds, len(data))
            tar.addfile(info, io.BytesIO(data))
    return packed.getvalue()


def configuration(diff_id, created):
    return {
        "created": created,
        "architecture": architecture(),
        "os": "linux",
        "config": DESCRIBED["config"] | {"Labels": labels(created)},
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        "history": [{"created": created, "created_by": "images/packaging/oci.py"}],
    }


def labels(created):
    name = "org.opencontainers.image"
    built = {f"{name}.version": version(), f"{name}.created": created}
    return DESCRIBED["config"]["Labels"] | built


class Layout:
    """The blobs of an image, by their digests."""

    def __init__(self):
        self.blobs = {}

    def add(self, media, data):
        digest = hashlib.sha256(data).hexdigest()
        self.blobs[digest] = data
        return {"mediaType": media, "digest": f"sha256:{digest}", "size": len(data)}

    def add_json(self, media, value):
        return self.add(media, json.dumps(value, sort_keys=True).encode())

    def write(self, path, index, for_docker, seconds):
        files = {
            "oci-layout": json.dumps({"imageLayoutVersion": "1.0.0"}).encode(),
            "index.json": json.dumps(index, sort_keys=True).encode(),
            "manifest.json": json.dumps(for_docker, sort_keys=True).encode(),
            **{f"blobs/sha256/{digest}": data for digest, data in sorted(self.blobs.items())},
        }
        with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as tar:
            for directory in ("blobs", "blobs/sha256"):
                tar.addfile(entry(directory, tarfile.DIRTYPE, 0o755, seconds))
            for name, data in files.items():
                info = entry(name, tarfile.REGTYPE, 0o644, seconds, len(data))
                tar.addfile(info, io.BytesIO(data))


def blob(described):
    return f"blobs/{described['digest'].replace(':', '/')}"


def make():
    seconds = time_of_the_source()
    created = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    program = packaged_program()
    files = layer(program, seconds, library_files(program) | engine_files() | license_files())
    diff_id = f"sha256:{hashlib.sha256(files).hexdigest()}"
    layout = Layout()
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA}.manifest.v1+json",
        "config": layout.add_json(f"{MEDIA}.config.v1+json", configuration(diff_id, created)),
        "layers": [layout.add(f"{MEDIA}.layer.v1.tar+gzip", gzip.compress(files, LEVEL, mtime=0))],
        "annotations": labels(created),
    }
    described = layout.add_json(manifest["mediaType"], manifest)
    described["platform"] = {"architecture": architecture(), "os": "linux"}
    described["annotations"] = {
        "org.opencontainers.image.ref.name": version(),
        # Docker with containerd's store names the image by it.
        "io.containerd.image.name": f"docker.io/library/{NAME}",
    }
    index = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA}.index.v1+json",
        "manifests": [described],
    }
    # Docker's own store reads this instead of the index (moby, image/tarexport/load.go).
    for_docker = [
        {
            "Config": blob(manifest["config"]),
            "RepoTags": [NAME],
            "Layers": [blob(each) for each in manifest["layers"]],
        }
    ]
    image = BUILT / f"litefs-py_{version()}_{architecture()}.oci.tar"
    with made_whole(image) as part:
        layout.write(part, index, for_docker, seconds)
    return image


def main():
    image = make()
    print(f"{named(image)}  {image.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
