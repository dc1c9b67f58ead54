"""Each block of Nix in the README and the manual, as it is printed, makes a system with a whole nixpkgs."""

import json
import re
from functools import cache

import pytest
from conftest import ROOT
from test_nix import nix, whole_nixpkgs
from test_nix_apps import flags_of
from test_nix_flake import BUILT_CHECKS, HARDWARE, NAMED, PACKAGES

from harness.tiers import slow

MANUAL = ROOT / "tests/packaging/nix/manual.nix"
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
BLOCKS = {
    f"{page.stem}-{number}": block
    for page in PAGES
    for number, block in enumerate(re.findall(r"^```nix\n(.*?)^```", page.read_text(), re.M | re.S))
}
# A block of options is added to a machine that is already a node.
MACHINE = """nixosConfigurations.n1 = nixpkgs.lib.nixosSystem {{
  system = "x86_64-linux";
  modules = [
    litefs-py.nixosModules.default
    ./hardware-n2.nix
    {others}
    {{ services.litefs-py.enable = nixpkgs.lib.mkDefault {is_node}; }}
    ({{ config, ... }}: {{ {block} }})
  ];
}};"""


def flake_of(name):
    """A block is a whole flake, some of its outputs, or options of a machine."""
    block = BLOCKS[name]
    if block.startswith("{"):
        return block
    if not block.startswith("nixosConfigurations."):
        is_node = "false" if name.startswith("README") else "true"
        others = ROOT / "tests/packaging/nix/others.nix"
        block = MACHINE.format(block=block, others=others, is_node=is_node)
    return f"{{ outputs = {{ nixpkgs, litefs-py, disko, ... }}: {{ {block} }}; }}"


@pytest.fixture(scope="module")
def system_of(tmp_path_factory):
    """Evaluates a block's system down to its derivation, once."""
    nixpkgs, store = whole_nixpkgs(), tmp_path_factory.mktemp("store")

    @cache
    def evaluated(name):
        directory = tmp_path_factory.mktemp("flake")
        (directory / "flake.nix").write_text(flake_of(name))
        # These are the reader's own files.
        hardware = f"{{ imports = [ {HARDWARE} ]; boot.loader.systemd-boot.enable = true; }}"
        (directory / "hardware-n2.nix").write_text(hardware)
        (directory / "disks.nix").write_text("{ disko.devices.disk.main = { }; }")
        done = nix(
            *("--option", "store", store, "--readonly-mode"),
            *("--eval", "--strict", "--json", MANUAL),
            *("--arg", "nixpkgs", nixpkgs, "--arg", "directory", directory),
            timeout=600,
        )
        assert done.returncode == 0, done.stderr[-4000:]
        return json.loads(done.stdout)

    return evaluated


def block_with(words):
    (name,) = [name for name, block in BLOCKS.items() if words in block]
    return name


def test_the_manual_names_every_output():
    text = (ROOT / "docs/internals/nix.md").read_text()
    assert [name for name in {*PACKAGES, *BUILT_CHECKS, *NAMED} if f"`{name}`" not in text] == []


@pytest.mark.parametrize("name", [slow(name) for name in BLOCKS])
def test_each_block_makes_a_system_with_a_node(system_of, name):
    system = system_of(name)
    assert system["derivation"].endswith(".drv")
    assert "WantedBy=multi-user.target" in system["units"]["litefs-py.service"]


def test_the_service_of_the_readme_answers_at_its_address(system_of):
    system = system_of("README-0")
    flags = flags_of(system["scripts"]["litefs-py-app-uptime-kuma"])
    assert (flags["address"], flags["listen"]) == (["192.168.1.50/24"], [":80"])
    assert flags["to"] == [system["listening"]["uptime-kuma"]]
    assert system["ports"] == [80, 4320, 4321]


@pytest.mark.slow
def test_the_grafana_of_the_manual_answers_at_its_address(system_of):
    system = system_of(block_with("services.grafana"))
    assert (system["listening"]["grafana"], system["ports"]) == ("0.0.0.0:3000", [3000])


@pytest.mark.slow
def test_an_appliance_takes_its_disks_from_disko_and_other_settings_from_its_owner(system_of):
    system = system_of(block_with("disko.nixosModules"))
    assert system["disks"] == {"/": "/dev/mapper/root", "/efi": "/dev/disk/by-partlabel/ESP"}
    assert (system["growsPartition"], system["access"]["mutableUsers"]) == (False, True)
