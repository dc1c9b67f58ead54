"""The files and the configuration of both container images: that of `make oci`, and that of Nix. These tests start
neither, and need neither the program nor nixpkgs."""

import io
import json
import os
import ssl
import stat
import subprocess
import tarfile

import common
import oci
import pytest
from conftest import HERE, need

# The first place where the program looks (the crate openssl-probe).
BUNDLE = "etc/ssl/certs/ca-certificates.crt"


@pytest.fixture
def layer(tmp_path, monkeypatch):
    """Makes the root file system of `make oci`, with an empty file for the program."""
    monkeypatch.delenv("LITEFS_PY_CA_BUNDLE", raising=False)
    program = tmp_path / "program"
    program.touch()
    return lambda: tarfile.open(fileobj=io.BytesIO(oci.layer(program, 0)))


def test_the_image_trusts_the_public_authorities(layer):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=layer().extractfile(BUNDLE).read().decode())
    subjects = [dict(pair for (pair, *_) in ca["subject"]) for ca in context.get_ca_certs()]
    names = {subject.get("commonName") for subject in subjects}
    # These are the authorities of S3 and of Let's Encrypt.
    assert {"Amazon Root CA 1", "ISRG Root X1"} <= names
    assert len(subjects) <= len([*oci.AUTHORITIES.iterdir()]), "it has none of this machine's own"


def test_the_image_takes_another_bundle(layer, monkeypatch):
    one = min(oci.AUTHORITIES.glob("*.crt"))
    monkeypatch.setenv("LITEFS_PY_CA_BUNDLE", str(one))
    assert layer().extractfile(BUNDLE).read().strip() == one.read_bytes().strip()


@pytest.mark.parametrize("name", ["missing", "program", "."])
def test_no_image_is_made_without_certificates(layer, monkeypatch, tmp_path, name):
    monkeypatch.setenv("LITEFS_PY_CA_BUNDLE", str(tmp_path / name))
    with pytest.raises(SystemExit, match=f"no CA certificates in {tmp_path}"):
        layer()


@pytest.fixture(scope="module")
def by_nix():
    need("nix-instantiate")
    command = ["nix-instantiate", "--store", "dummy://", "--eval", "--strict", "--json"]
    command += ["--argstr", "version", common.version(), HERE / "nix" / "container.nix"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_both_images_are_run_in_the_same_way(by_nix):
    config = oci.configuration("", "")["config"]
    # Nix gives everything the same time.
    del config["Labels"]["org.opencontainers.image.created"]
    assert by_nix["config"] == config
    assert f"{by_nix['name']}:{by_nix['tag']}" == oci.NAME


def test_both_images_have_the_same_files(by_nix, layer, tmp_path):
    root = tmp_path / "root"
    root.mkdir()
    subprocess.run(["bash", "-euc", by_nix["extraCommands"]], cwd=root, check=True, umask=0o022)
    links = {
        "usr/bin/litefs-py": "/nix/store/litefs-py/bin/litefs-py",
        BUNDLE: "/nix/store/cacert/etc/ssl/certs/ca-bundle.crt",
    }
    tar = layer()
    assert {str(path.relative_to(root)) for path in root.rglob("*")} == set(tar.getnames())
    for member in tar:
        path = root / member.name
        if member.name in links:
            assert os.readlink(path) == links[member.name]
            continue
        assert stat.S_IMODE(path.stat().st_mode) == member.mode, member.name
        assert member.isdir() or path.read_bytes() == tar.extractfile(member).read()
