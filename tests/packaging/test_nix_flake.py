"""Every output of the flake, evaluated down to its derivations with a whole nixpkgs. Each part has a process of its own,
because all together would need more than 16 GB. Nothing is built. It takes too long for `make verify`."""

import json
import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from conftest import ROOT, SCENARIOS, copy_checkout, need
from test_nix import nix, scenarios, shared_scenarios, whole_nixpkgs
from test_nix_apps import flags_of

pytestmark = pytest.mark.slow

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
    "legacyPackages",
    "nixosModules",
    "overlays",
    "packages",
    "templates",
]
PACKAGES = {
    *("default", "litefs-py", "static", "container", "docs", "wheels"),
    *("python-litefs-py", "python-litefs-django", "python-litefs-fastapi"),
}
IMAGES = ["image-qemu-efi", "image-raw-efi", "image-iso", "system-cloud", "system-metal"]
BUILT_CHECKS = {"package", "clippy", "tests", "python-tests", "lint", "scenarios"}
EXAMPLES = ["declarative", "vaultwarden", "litefs", "tokens", "fleet-n1", "fleet-n2", "fleet-n3"]
NAMED = [*IMAGES, "vm-image", *(f"module-{name}" for name in EXAMPLES)]
# The scenarios whose machines differ from those of the checks.
OTHER_SCENARIOS = sorted(set(scenarios()) - shared_scenarios())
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
    directory = copy_checkout(tmp_path_factory.mktemp("flake") / "source")
    for name in ("n1", "n2", "n3"):
        (directory / f"nixos/examples/fleet/hardware-{name}.nix").write_text(HARDWARE)
    (directory / "nixos/examples/fleet/authorized_keys").write_text("ssh-ed25519 AAAA operator\n")
    return directory


def evaluated(source, store, system, attribute):
    """An attribute of whole.nix. Its derivations are written below `store`."""
    done = nix(
        *("--option", "store", store, "--option", "fsync-metadata", "false"),
        *("--read-write-mode", "--eval", "--strict", "--json", "--attr", attribute),
        *("--arg", "nixpkgs", whole_nixpkgs(), "--arg", "source", source),
        *("--argstr", "system", system, WHOLE),
        timeout=1800,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    assert "evaluation warning" not in done.stderr
    return json.loads(done.stdout)


@pytest.fixture(scope="module", params=["x86_64-linux", "aarch64-linux"])
def told(request, source, tmp_path_factory):
    """Evaluates an attribute of whole.nix, once."""
    store = tmp_path_factory.mktemp("store")

    @cache
    def told(attribute):
        return evaluated(source, store, request.param, attribute)

    told.store = store
    told.system = request.param
    return told


def needed_by(told, derivations):
    """The text of these derivations, and of all that they need, by their paths."""
    found, waiting = {}, list(derivations)
    while waiting:
        path = waiting.pop()
        if path not in found:
            found[path] = Path(f"{told.store}{path}").read_text(errors="replace")
            waiting += re.findall(r'\("(/nix/store/[^"]+\.drv)",\[', found[path])
    return found


def compilations(told, derivations):
    """The derivations among those that run cargo on this project, by their names without the version."""
    return sorted(
        re.search(r'\("pname","(.+?)"\)', text)[1] + "-static" * ("-static-" in path)
        for path, text in needed_by(told, derivations).items()
        if "-litefs-py" in path and '("cargoBuildType",' in text
    )


def test_the_outputs_have_these_names(told):
    names = told("names")
    assert names["outputs"] == OUTPUTS
    assert names["modules"] == ["appliance", "cloud", "default", "metal"]
    assert set(names["packages"]) == PACKAGES
    assert set(names["checks"]) == BUILT_CHECKS | shared_scenarios()
    assert set(names["named"]) == {*NAMED, *scenarios()}


def test_the_small_outputs_evaluate(told):
    assert set(told("others")["apps"]) == {"default", "dev", "demo"}


def test_the_template_evaluates(told):
    assert set(told("fleet")) == {"n1", "n2", "n3"}


def test_litefs_does_not_come_from_nixpkgs(told):
    assert told("litefs") == "litefs-0.5.14"


def test_the_package_checks_its_version_and_the_checks_without_a_program_do_not(told):
    for name in ("package", "clippy", "tests"):
        path = told("checks")[name]
        text = Path(f"{told.store}{path}").read_text()
        assert ("version-check-hook" in text) == (name == "package"), name
        assert (variable_of(text, "doInstallCheck") == "1") == (name == "package"), name


def test_the_checks_compile_the_program_once(told):
    found = compilations(told, told("checks").values())
    assert found == ["litefs-py", "litefs-py-clippy", "litefs-py-tests"]


@pytest.mark.parametrize("name", NAMED + OTHER_SCENARIOS)
def test_what_is_built_by_name_compiles_no_other_program(told, name):
    path = told(f"named.{name}")
    assert compilations(told, [path]) == ([] if name.startswith("module-") else ["litefs-py"])
    assert name.startswith("module-") or told("packages.default") in needed_by(told, [path])


def test_only_a_change_of_the_program_builds_it_again(told, source, tmp_path):
    changed = shutil.copytree(source, tmp_path / "source")

    def after_a_change_of(*names):
        for name in names:
            with (changed / name).open("a") as file:
                file.write("\n")
        return evaluated(changed, told.store, told.system, "packages.default")

    manual = ["README.md", "docs/install/nixos.md", "docs/reference/configuration.md"]
    tests = ["tests/packaging/test_nix.py", "tests/record/record.py", "tests/dev.rs"]
    assert after_a_change_of(*manual, *tests) == told("packages.default")
    assert after_a_change_of("src/cli/main.rs") != told("packages.default")


def test_clippy_is_strict_only_in_the_pinned_version(told):
    path = told("checks")["clippy"]
    needed = needed_by(told, [path])
    version = re.search(r"-clippy-(\d+\.\d+)\.\d+\.drv", needed[path])[1]
    is_pinned = f'"{version}.' in (ROOT / "rust-toolchain.toml").read_text()
    assert ("-- -D warnings" if is_pinned else "-- --cap-lints warn") in needed[path]


def test_the_interactive_driver_has_its_scenario(told, source):
    _, script = script_of(told, told("interactive"))
    assert script.endswith((source / "vm-tests/scenarios/kill_daemon.py").read_text())


def variable_of(derivation, name):
    """The value of a variable in the text of a derivation, which may have structured attributes."""
    pairs = re.findall(r'\("(\w+)",("(?:[^"\\]|\\.)*")\)', derivation)
    variables = {key: json.loads(value) for key, value in pairs if key in (name, "__json")}
    return json.loads(variables["__json"])[name] if "__json" in variables else variables[name]


def inputs_of(told, path):
    """The text of the derivations that this one needs itself, by their paths."""
    paths = re.findall(r'\("(/nix/store/[^"]+\.drv)",\[', Path(f"{told.store}{path}").read_text())
    return {path: Path(f"{told.store}{path}").read_text(errors="replace") for path in paths}


def script_of(told, driver):
    """The path in the store and the text of the script that a driver is built with."""
    inputs = inputs_of(told, driver)
    (text,) = [text for path, text in inputs.items() if path.endswith("-test-script.drv")]
    return re.search(r'"out","(.+?)"', text)[1], variable_of(text, "text")


@pytest.mark.parametrize("name", ["wheels", "container"])
def test_what_leaves_nix_has_the_static_program_and_litefs(told, name):
    assert compilations(told, [told("packages")[name]]) == ["litefs-py-static"]
    needed = needed_by(told, [told("packages")[name]])
    assert any("-litefs-py-litefs-" in path for path in needed)
    # The program's derivation writes the file, and another one takes it.
    assert (
        sum("/share/doc/litefs-py/litefs-py-licenses.txt" in text for text in needed.values()) >= 2
    )


@pytest.mark.parametrize(
    ("name", "mistake", "said"),
    [
        *((scenario.stem, "", None) for scenario in SCENARIOS),
        ("kill_daemon", "n1.succeeed('true')\n", "succeeed"),
        ("kill_daemon", "n4.crash()\n", "n4"),
        ("witness", "import base64\n", "F401"),
    ],
)
def test_the_check_of_a_scenario_passes_only_without_a_mistake(
    told, source, tmp_path, name, mistake, said
):
    """It runs the commands of the driver's build up to its installation, with the `ty` and `ruff` of the tests."""
    drivers = inputs_of(told, told("checks")["scenarios"])
    (driver,) = [path for path in drivers if path.endswith(f"-linted-{name}.drv")]
    path, script = script_of(told, driver)
    (scenario,) = [one for one in SCENARIOS if one.stem == name]
    assert script.endswith((source / scenario.relative_to(ROOT)).read_text())
    (tmp_path / "script").write_text(script + mistake)
    commands = variable_of(drivers[driver], "buildCommand").partition("\ncp ")[0]
    commands = commands.replace(path, "script").replace("/nix/store", f"{told.store}/nix/store")
    environment = {
        "out": "out",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{whole_nixpkgs()}/nixos/lib/test-driver/src",
    }
    done = subprocess.run(
        ["bash", "-ec", commands], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert (done.returncode == 0) == (said is None), done.stdout + done.stderr
    assert said is None or said in done.stdout


@pytest.mark.parametrize("name", [*APPLIANCES, "iso"])
def test_each_image_finds_its_disk(told, name):
    system = told(f"systems.{name}")
    wanted = INITRD | (INITRD_OF_X86 if told.system == "x86_64-linux" else set())
    assert wanted - {module.replace("-", "_") for module in system["initrd"]} == set()
    assert system["hasFirmware"]
    port = "ttyS0" if told.system == "x86_64-linux" else "ttyAMA0"
    assert f"console={port},115200" in system["kernelParameters"]


@pytest.mark.parametrize("name", ["qemu-efi", "raw-efi"])
def test_each_disk_image_has_room_and_is_built_small(told, name):
    path = told(f"named.image-{name}")
    text = needed_by(told, [path])[path]
    assert "--from=iec '2048M'" in text and "--from=iec '1024M'" in text
    assert ("qemu-img resize -f qcow2 $diskImage 32768M" in text) == (name == "qemu-efi")
    assert told(f"systems.{name}")["generations"] == 5


@pytest.mark.parametrize("name", APPLIANCES)
def test_each_appliance_takes_a_seed_and_runs_applications(told, name):
    system = told(f"systems.{name}")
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


@pytest.mark.parametrize("name", APPLIANCES)
def test_each_appliance_keeps_its_dhcp_identity_has_only_root_and_mounts_a_nas(told, name):
    system = told(f"systems.{name}")
    assert "ClientIdentifier=mac" in system["networks"]["99-ethernet-default-dhcp.network"]
    assert system["networkd"].count("DUIDType=link-layer") == 2
    assert system["people"] == []
    assert system["access"] == {
        "mutableUsers": False,
        "KbdInteractiveAuthentication": False,
        "PasswordAuthentication": False,
        "PermitRootLogin": "prohibit-password",
        "hasFirewall": True,
    }
    assert system["disks"] == {"/": "/dev/disk/by-label/nixos", "/boot": "/dev/disk/by-label/ESP"}
    assert system["growsPartition"]
    assert {"nfs-utils", "cifs-utils"} <= set(system["mounters"])


def test_cloud_init_runs_only_with_a_source_and_leaves_keys_and_accounts_alone(told):
    system = told("systems.qemu-efi")
    stages = {name: text for name, text in system["units"].items() if name.startswith("cloud-")}
    assert len(stages) == 4
    for name, text in stages.items():
        assert re.search(r"\nExecCondition=\S+-ds-identify\n", text), name
        assert ("TimeoutSec=5min" in text) == name.startswith("cloud-init")
    settings = system["cloudSettings"]
    assert (settings["ssh_deletekeys"], settings["users"]) == (False, ["root"])
    assert "default_user" not in settings["system_info"]


def test_only_root_reaches_a_metadata_service(told):
    """It reads the rules that the kernel has loaded, in a namespace without a network. Nothing is sent."""
    need("nft", "unshare", root=True)
    rules = f"table inet metadata {{\n{told('systems.qemu-efi')['firewall']['metadata']}\n}}"
    command = ["unshare", "--net", "sh", "-ec", "nft -f - && nft list ruleset"]
    loaded = subprocess.run(command, input=rules, capture_output=True, text=True, check=True).stdout
    chains = dict(re.findall(r"chain (\w+) {(.*?)\n\t}", loaded, re.DOTALL))
    assert re.search(r"hook output .*\n\s+meta skuid != 0 jump refuse$", chains["output"])
    assert re.search(r"hook forward .*\n\s+jump refuse$", chains["forward"])
    for family, address in (("ip", "169.254.169.254"), ("ip6", "fd00:ec2::254")):
        rule = rf"{family} daddr {{[^}}]*{address}[^}}]*}} tcp dport != 53 reject"
        assert re.search(rule, chains["refuse"])


def test_the_kernel_takes_the_firewall_and_a_reload_keeps_its_set(told):
    need("nft", "unshare", root=True)
    firewall = told("systems.installed")["firewall"]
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
    system = told("systems.template")
    flags = flags_of(system["scripts"]["litefs-py-app-vaultwarden"])
    assert flags["unit"] == ["vaultwarden.service", "caddy.service"]
    assert (flags["data-at"], flags["replicate"]) == (["/var/lib/vaultwarden"], ["/var/lib/caddy"])
    assert None not in (system["uids"]["vaultwarden"], system["uids"]["caddy"])
    assert system["ports"] == [22, 80, 443, 4320, 4321]
    assert "WHOLE_MACHINE" not in system["units"]["litefs-py-seed.service"]
