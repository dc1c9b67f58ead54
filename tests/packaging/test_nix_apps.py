"""`services.litefs-py.apps`, evaluated by the `lib` of nixpkgs. vm-tests/nixos/apps.py runs such units."""

import os
import shlex

import pytest
from conftest import ROOT, named_nixpkgs, need
from test_nix import nix_options

from harness import run

# What the module of nixpkgs declares and defines, as far as the example touches it.
VAULTWARDEN = """{ lib, ... }: {
  options.services.vaultwarden = lib.mkOption { type = lib.types.anything; description = ""; };
  config = {
    networking.hostName = "n1";
    services.vaultwarden.package.version = "1.34.3";
    users.users.vaultwarden = { group = "vaultwarden"; isSystemUser = true; };
    systemd.services.vaultwarden = {
      wantedBy = [ "multi-user.target" ];
      serviceConfig = { User = "vaultwarden"; DynamicUser = true; StateDirectory = "vaultwarden"; };
    };
  };
}"""


@pytest.fixture
def evaluate(tmp_path):
    nixpkgs = named_nixpkgs()
    need("nix-instantiate")
    example = ROOT / "nixos/examples/vaultwarden.nix"

    def with_settings(settings, more=""):
        module = f"{{ lib, ... }}: {{ imports = [ {example} ({VAULTWARDEN}) ]; "
        module += f"services.litefs-py = {{ {settings} }}; {more} }}"
        return nix_options.evaluate(nixpkgs, module, tmp_path)

    return with_settings


def test_only_the_guard_starts_the_service(evaluate):
    told = evaluate('apps.vaultwarden.companions = [ "backup" ];')
    assert told["failed"] == []
    assert (told["users"]["vaultwarden"]["uid"], told["groups"]["vaultwarden"]["gid"]) == (700, 700)
    services = told["services"]
    assert services["vaultwarden"]["wantedBy"] == []
    for name in ("vaultwarden", "backup"):
        service = services[name]["serviceConfig"]
        assert service["BindPaths"] == ["/litefs/vaultwarden:/var/lib/vaultwarden"]
        assert (service["DynamicUser"], service["StateDirectory"]) == (False, "")
        assert service["ExecCondition"][0].endswith(
            " run-permit /run/litefs-py-permits/vaultwarden.service"
        )
    words = set(shlex.split(services["litefs-py-app-vaultwarden"]["script"]))
    assert {
        "--unit=vaultwarden.service",
        "--app-version=1.34.3",
        "--address=192.168.1.50/24",
    } <= words


def test_an_empty_directory_is_refused_while_there_is_local_state(evaluate, tmp_path):
    state, data = tmp_path / "local state", tmp_path / "vaultwarden"
    app = f'stateDirectory = "{state}"; subdirectories = [ "a b" ];'
    told = evaluate(f'settings.mount.path = "{tmp_path}"; apps.vaultwarden = {{ {app} }};')
    prepare = ["sh", "-ec", told["services"]["litefs-py-prepare-vaultwarden"]["script"]]
    for directory in (state, data):
        directory.mkdir()
    (state / "db.sqlite3").touch()
    done = run(*prepare, check=False)
    assert done.returncode and "litefs-py app stop vaultwarden" in done.stderr
    assert not os.listdir(data)
    (data / "db.sqlite3").touch()
    run(*prepare)
    assert data.stat().st_uid == (data / "a b").stat().st_gid == 700


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ("settings.mount.files = false;", "needs the embedded engine"),
        ('applications = [ "vaultwarden" ];', "remove it from `applications`"),
        ('apps.vaultwarden.companions = [ "backup.service" ];', "without `.service`"),
    ],
)
def test_a_wrong_configuration_is_refused(evaluate, settings, said):
    # The stand-in for `systemd.services` cannot merge lists.
    (failed,) = evaluate(settings, "systemd.services.vaultwarden = lib.mkForce { };")["failed"]
    assert said in failed
