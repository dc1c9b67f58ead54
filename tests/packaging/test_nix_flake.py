"""Every output of the flake, evaluated down to its derivations with a whole nixpkgs. One evaluation for each
architecture serves all tests, and takes some minutes. Nothing is built."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import ROOT, SCENARIOS, need
from test_nix import nix, scenarios, whole_nixpkgs
from test_nix_apps import flags_of

WHOLE = ROOT / "tests" / "packaging" / "nix" / "whole.nix"
# The part of the output of `nixos-generate-config` that a system needs.
HARDWARE = """{
  fileSystems."/" = { device = "/dev/disk/by-label/nixos"; fsType = "ext4"; };
  fileSystems."/boot" = { device = "/dev/disk/by-label/ESP"; fsType = "vfat"; };
}
"""
OUTPUTS = [
    "apps",
    "checks",
    "devShells",
    "formatter",
    "nixosModules",
    "overlays",
    "packages",
    "templates",
]
PACKAGES = {
    *("default", "litefs-py", "static", "container", "docs", "wheels"),
    *("python-litefs-py", "python-litefs-django", "python-litefs-fastapi"),
    *("image-qemu-efi", "image-raw-efi", "image-iso", "system-cloud", "system-metal"),
}
BUILT_CHECKS = {
    *("package", "clippy", "tests", "python-tests", "lint", "scenarios", "vm-image"),
    *(
        f"module-{name}"
        for name in (
            "declarative",
            "vaultwarden",
            "litefs",
            "tokens",
            "fleet-n1",
            "fleet-n2",
            "fleet-n3",
        )
    ),
}
INITRD = {
    *("virtio_pci", "virtio_blk", "virtio_scsi"),
    *("ahci", "sd_mod", "sr_mod", "nvme"),
    *("xhci_pci", "usb_storage", "uas"),
}
# Hyper-V, VMware and Xen.
INITRD_OF_X86 = {"hv_vmbus", "hv_storvsc", "vmw_pvscsi", "mptspi", "xen_blkfront"}
APPLIANCES = ["qemu-efi", "raw-efi", "installed"]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """The files that a flake sees, which are those that git tracks, and those that the user adds to the template."""
    whole_nixpkgs()
    folder = tmp_path_factory.mktemp("flake") / "source"
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    for name in filter(None, listed.stdout.split("\0")):
        if (ROOT / name).exists():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, folder / name)
    for name in ("n1", "n2", "n3"):
        (folder / f"nixos/examples/fleet/hardware-{name}.nix").write_text(HARDWARE)
    (folder / "nixos/examples/fleet/authorized_keys").write_text("ssh-ed25519 AAAA operator\n")
    return folder


@pytest.fixture(scope="module", params=["x86_64-linux", "aarch64-linux"])
def told(request, source, tmp_path_factory):
    """The result of whole.nix, with the root of the store that has its derivations."""
    store = tmp_path_factory.mktemp("store")
    result = {"system": request.param, "store": store, "log": ""}
    # Two processes need less memory than one.
    for part in ("checks", "others"):
        done = nix(
            *("--option", "store", store, "--option", "fsync-metadata", "false"),
            *("--read-write-mode", "--eval", "--strict", "--json", "--attr", part),
            *("--arg", "nixpkgs", whole_nixpkgs(), "--arg", "source", source),
            *("--argstr", "system", request.param, WHOLE),
            timeout=1800,
        )
        assert done.returncode == 0, done.stderr[-4000:]
        result |= json.loads(done.stdout) | {"log": result["log"] + done.stderr}
    return result


def needed_by(told, derivations):
    """The text of these derivations, and of all that they need, by their paths."""
    found, waiting = {}, list(derivations)
    while waiting:
        path = waiting.pop()
        if path not in found:
            found[path] = Path(f"{told['store']}{path}").read_text(errors="replace")
            waiting += re.findall(r'\("(/nix/store/[^"]+\.drv)",\[', found[path])
    return found


def compilations(told, derivations):
    """The derivations among those that run cargo on this project, by their names without the version."""
    return sorted(
        re.search(r'\("pname","(.+?)"\)', text)[1] + "-static" * ("-static-" in path)
        for path, text in needed_by(told, derivations).items()
        if "-litefs-py" in path and '("cargoBuildType",' in text
    )


def test_every_output_evaluates(told):
    assert told["outputs"] == OUTPUTS
    assert set(told["fleet"]) == {"n1", "n2", "n3"}
    assert told["modules"] == ["appliance", "cloud", "default", "metal"]
    assert set(told["packages"]) == PACKAGES
    assert set(told["checks"]) == BUILT_CHECKS | set(scenarios())
    assert [line for line in told["log"].splitlines() if "evaluation warning" in line] == []


def test_the_manual_names_every_output():
    page = (ROOT / "docs/install/nixos.md").read_text()
    assert [name for name in PACKAGES | BUILT_CHECKS if f"`{name}`" not in page] == []


def test_the_checks_and_the_images_share_one_program(told):
    images = [
        path for name, path in told["packages"].items() if name.startswith(("image", "system"))
    ]
    found = compilations(told, [*told["checks"].values(), *images])
    assert found == ["litefs-py", "litefs-py-clippy", "litefs-py-tests"]


def test_the_program_knows_its_commit(told):
    path = told["packages"]["default"]
    assert '("LITEFS_PY_COMMIT","0000000")' in needed_by(told, [path])[path]


@pytest.mark.parametrize("name", ["wheels", "container"])
def test_what_leaves_nix_has_the_static_program_and_litefs(told, name):
    assert compilations(told, [told["packages"][name]]) == ["litefs-py-static"]
    assert any("-litefs-py-litefs-" in path for path in needed_by(told, [told["packages"][name]]))


def test_the_driver_checks_the_text_of_each_scenario(told, source):
    needed = needed_by(told, [told["checks"]["scenarios"]])
    for scenario in SCENARIOS:
        (text,) = [needed[path] for path in needed if path.endswith(f"-linted-{scenario.stem}.drv")]
        script = re.search(r'\("testScript",("(?:[^"\\]|\\.)*")\)', text)[1]
        assert json.loads(script).endswith((source / scenario.relative_to(ROOT)).read_text())
        assert "ruff check" in text and "ty check" in text


@pytest.mark.parametrize("name", [*APPLIANCES, "iso"])
def test_each_image_finds_its_disk(told, name):
    system = told["systems"][name]
    wanted = INITRD | (INITRD_OF_X86 if told["system"] == "x86_64-linux" else set())
    assert wanted - {module.replace("-", "_") for module in system["initrd"]} == set()
    assert system["hasFirmware"]


@pytest.mark.parametrize(
    ("name", "size"), [("qemu-efi", "truncate -s 32768M"), ("raw-efi", "'2048M'")]
)
def test_each_disk_image_has_room(told, name, size):
    path = told["packages"][f"image-{name}"]
    text = needed_by(told, [path])[path]
    assert size in text and "--from=iec '1024M'" in text
    assert told["systems"][name]["generations"] == 5


@pytest.mark.parametrize("name", APPLIANCES)
def test_each_appliance_takes_a_seed_and_runs_applications(told, name):
    system = told["systems"][name]
    units = system["units"]
    seed = units["litefs-py-seed.service"]
    assert re.search(r"\nExecStart=\nExecStart=\S+ apply-seed /etc/litefs-py/seed\n", seed)
    assert 'Environment="LITEFS_PY_WHOLE_MACHINE=true"' in seed
    assert 'Environment="PATH=/run/current-system/sw/bin:' in seed
    assert "WantedBy=paths.target" in units["litefs-py-seed.path"]
    assert (
        '"CIDATA"' in system["udev"]
        and "PrivateMounts=true" in units["litefs-py-read-seed.service"]
    )
    assert system["cloudInit"] == (name == "qemu-efi")
    assert "WantedBy=litefs-py.target" in units["litefs-py-apps.service"]
    for unit in ("docker.service", "litefs-py-upgrade.service"):
        assert "WantedBy=multi-user.target" in units[unit]
    assert re.search(r"PATH=\S*-litefs-\d", units["litefs-py.service"])
    assert {"docker", "litefs", "litefs-py"} <= set(system["programs"])
    assert "DHCP=yes" in system["networks"]["99-ethernet-default-dhcp.network"]
    assert "%h/.ssh/authorized_keys" in system["keys"]
    assert system["ports"] == [22, 4320, 4321]
    for unit in ("docker.service", "litefs-py-app-.service"):
        assert "NFTSet=" in system["dropIns"][f"{unit}.d"]


def test_the_kernel_takes_the_firewall_and_a_reload_keeps_its_set(told):
    need("nft", "unshare", root=True)
    firewall = told["systems"]["installed"]["firewall"]
    assert not firewall["flushRuleset"]
    # This rule of NixOS needs a kind of set that some kernels lack.
    table = re.sub(r".*@temp-ports.*", "", firewall["table"])
    rules = f"""
        table inet nixos-fw
        delete table inet nixos-fw
        table inet nixos-fw {{ {table} }}
        {firewall["ruleset"]}"""
    script = 'for _ in 1 2; do echo "$RULES" | nft -f -; nft --handle list table inet filter; done'
    done = subprocess.run(
        ["unshare", "--net", "sh", "-ec", script],
        capture_output=True,
        text=True,
        env={**os.environ, "RULES": rules},
    )
    assert done.returncode == 0, done.stderr
    first, second = re.findall(r"table inet filter .*\n\s*set applications .*", done.stdout)
    assert first == second and done.stdout.count("@applications") == 2


def test_the_template_moves_vaultwarden_together_with_its_certificates(told):
    system = told["systems"]["template"]
    flags = flags_of(system["scripts"]["litefs-py-app-vaultwarden"])
    assert flags["unit"] == ["vaultwarden.service", "caddy.service"]
    assert (flags["data-at"], flags["replicate"]) == (["/var/lib/vaultwarden"], ["/var/lib/caddy"])
    assert None not in (system["uids"]["vaultwarden"], system["uids"]["caddy"])
    assert system["ports"] == [22, 80, 443, 4320, 4321]
    assert "WHOLE_MACHINE" not in system["units"]["litefs-py-seed.service"]
