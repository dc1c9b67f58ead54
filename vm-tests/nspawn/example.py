"""Gives a machine the example of python/examples/compose, our wheels, and what stands in for its base images.

The machines have no network. So one Debian stands in for the images of Python and of HAProxy. It has fuse3 already, and its
pip finds the example's requirements in a directory.
"""

import hashlib
import os
import shutil
import subprocess

from . import debian

EXAMPLE = "python/examples/compose"
PAGE = "docs/applications/django-in-compose.md"
PYTHON = debian.ROOT / "python/.venv/bin/python"
PYTHON_OF_STAND_IN = "3.13"
PIP_SETTINGS = """[global]
no-index = true
find-links = /wheelhouse
break-system-packages = true
root-user-action = ignore
"""


def base_image():
    """Returns the archive of the stand-in. The first time needs the network."""
    tree, requirements = debian.base(debian.IMAGE), debian.ROOT / EXAMPLE / "requirements.txt"
    recipe = hashlib.sha256(requirements.read_bytes() + PIP_SETTINGS.encode()).hexdigest()[:12]
    archive = tree.with_name(f"{tree.name}-{recipe}.tar")
    if archive.exists():
        return archive
    added = archive.with_suffix(".new")
    shutil.rmtree(added, ignore_errors=True)
    (added / "etc").mkdir(parents=True)
    (added / "etc/pip.conf").write_text(PIP_SETTINGS)
    download = [PYTHON, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
    download += [f"--python-version={PYTHON_OF_STAND_IN}", f"--dest={added / 'wheelhouse'}"]
    subprocess.run([*download, f"--requirement={requirements}"], check=True)
    pack = ["tar", "--create", f"--file={added / 'image.tar'}", "--exclude=./etc/apt/sources.list*"]
    pack += ["--exclude=./usr/share/doc", "--exclude=./usr/share/locale", "--exclude=./dev/*"]
    subprocess.run([*pack, "-C", tree, ".", "-C", added, "etc/pip.conf", "wheelhouse"], check=True)
    (added / "image.tar").rename(archive)
    shutil.rmtree(added)
    return archive


def add_to(layer):
    """The machines get /root/checkout as after `make wheels`, with the program under test, and /root/base.tar."""
    checkout = layer / "root/checkout"
    shutil.copytree(
        debian.ROOT / EXAMPLE, checkout / EXAMPLE, ignore=shutil.ignore_patterns(".env")
    )
    shutil.copy(debian.ROOT / PAGE, layer / "root/page.md")
    shutil.copy(base_image(), layer / "root/base.tar")
    program = os.environ.get("LITEFS_PY_STATIC") or os.environ.get("LITEFS_PY")
    program = program or debian.ROOT / "target/debug/litefs-py"
    wheels = [PYTHON, debian.ROOT / "python/tools/wheels.py", "--program", program]
    # Collecting the licences of the crates would need the network.
    environment = {**os.environ, "LITEFS_PY_LICENSES": os.devnull}
    subprocess.run([*wheels, "--into", checkout / "python/dist"], env=environment, check=True)
