"""Gives a machine the examples of python/examples, their pages, and what stands in for their base images.

The machines have no network. So one Debian stands in for the images of Python, HAProxy and Caddy. It has fuse3 already, and its
pip finds the examples' requirements in a directory.
"""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from . import debian

EXAMPLE = "python/examples/compose"
PAGE = "docs/applications/django-in-compose.md"
HOSTS = "python/examples/hosts"
# What pip has to find, by the word with which a scenario wants it.
REQUIREMENTS = {
    "example": [f"{EXAMPLE}/requirements.txt"],
    "django": [f"{HOSTS}/guestbook/requirements.txt"],
    "fastapi": [f"{HOSTS}/api/requirements.txt"],
    "wagtail": [f"{HOSTS}/guestbook/requirements.txt", "vm-tests/wagtail.txt"],
}
PYTHON = debian.ROOT / "python/.venv/bin/python"
PYTHON_OF_STAND_IN = "3.13"
PIP_SETTINGS = """[global]
no-index = true
find-links = /wheelhouse
break-system-packages = true
root-user-action = ignore
"""


def base_image(wants: set[str]) -> Path:
    """Returns the archive of the stand-in. The first time needs the network."""
    tree = debian.base(debian.IMAGE)
    files = sorted({debian.ROOT / file for want in wants for file in REQUIREMENTS.get(want, [])})
    recipe = "".join(file.read_text() for file in files) + PIP_SETTINGS
    recipe = hashlib.sha256(recipe.encode()).hexdigest()[:12]
    archive = tree.with_name(f"{tree.name}-{recipe}.tar")
    if archive.exists():
        return archive
    added = archive.with_suffix(".new")
    shutil.rmtree(added, ignore_errors=True)
    (added / "etc").mkdir(parents=True)
    (added / "etc/pip.conf").write_text(PIP_SETTINGS)
    download = [PYTHON, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
    download += [f"--python-version={PYTHON_OF_STAND_IN}", f"--dest={added / 'wheelhouse'}"]
    subprocess.run([*download, *(f"--requirement={file}" for file in files)], check=True)
    pack = ["tar", "--create", f"--file={added / 'image.tar'}", "--exclude=./etc/apt/sources.list*"]
    pack += ["--exclude=./usr/share/doc", "--exclude=./usr/share/locale", "--exclude=./dev/*"]
    subprocess.run([*pack, "-C", tree, ".", "-C", added, "etc/pip.conf", "wheelhouse"], check=True)
    (added / "image.tar").rename(archive)
    shutil.rmtree(added)
    return archive


def add_to(layer: Path, wants: set[str]) -> None:
    """The machines get /root/base.tar, and /root/checkout. For the example in Compose, that is as after `make wheels`, with the
    program under test."""
    checkout = layer / "root/checkout"
    shutil.copy(base_image(wants), layer / "root/base.tar")
    shutil.copytree(
        debian.ROOT / HOSTS,
        checkout / HOSTS,
        ignore=shutil.ignore_patterns(".env", "seed", "__pycache__"),
    )
    shutil.copytree(debian.ROOT / "docs/applications", checkout / "docs/applications")
    shutil.copy(debian.ROOT / "vm-tests/wagtail.txt", layer / "root")
    if "example" not in wants:
        return
    shutil.copytree(
        debian.ROOT / EXAMPLE, checkout / EXAMPLE, ignore=shutil.ignore_patterns(".env")
    )
    shutil.copy(debian.ROOT / PAGE, layer / "root/page.md")
    program = os.environ.get("LITEFS_PY_STATIC") or os.environ.get("LITEFS_PY")
    program = program or debian.ROOT / "target/debug/litefs-py"
    wheels = [PYTHON, debian.ROOT / "python/tools/wheels.py", "--program", program]
    # Collecting the licences of the crates would need the network.
    environment = {**os.environ, "LITEFS_PY_LICENSES": os.devnull}
    subprocess.run([*wheels, "--into", checkout / "python/dist"], env=environment, check=True)
