"""`services.litefs-py.apps` with eight services of a whole nixpkgs. One evaluation serves all tests.
vm-tests/applications/service_shapes.py runs units of the same shapes."""

import json

import pytest
from conftest import ROOT
from test_nix import nix, whole_nixpkgs
from test_nix_apps import flags_of

SYSTEMS = """
{ nixpkgs, module, names }:
let
  lib = import (nixpkgs + "/lib");
  evaluate = more: (import (nixpkgs + "/nixos/lib/eval-config.nix") {
    system = null;
    modules = [ module more {
      nixpkgs.hostPlatform = "x86_64-linux";
      boot.isContainer = true;
      documentation.enable = false;
      system.stateVersion = "26.11";
      services = lib.genAttrs names (_: { enable = true; });
    } {
      services.litefs-py.enable = true;
      services.home-assistant.config = { };
      services.gitea.settings.server.ROOT_URL = "http://gitea.example/";
      services.forgejo.dump.enable = true;
      services.vaultwarden.backupDir = "/var/backup/vaultwarden";
      services.grafana.dataDir = "/srv/grafana";
      services.grafana.settings.security.secret_key = "$__file{/run/secrets/grafana}";
    } ];
  }).config;
  isTheirs = unit: _: !lib.hasPrefix "litefs-py" unit && lib.any (name: lib.hasInfix name unit) names;
  described = config: {
    units = lib.mapAttrs (_: unit: unit.text) (lib.filterAttrs isTheirs config.systemd.units);
    users = lib.mapAttrs (_: user: user.uid) config.users.users;
    failed = map (one: one.message) (lib.filter (one: !one.assertion) config.assertions);
    inherit (config) warnings;
  };
  guarded = evaluate {
    services.litefs-py.addedApps.enable = true;
    services.litefs-py.apps = lib.genAttrs names (_: { });
  };
  isDropIn = package: lib.hasSuffix "/litefs-py.conf" (package.destination or "");
  dropIn = package: lib.nameValuePair (baseNameOf (dirOf package.destination)) package.text;
in
{
  plain = described (evaluate { });
  guarded = described guarded;
  guards = lib.genAttrs names (name: guarded.systemd.services."litefs-py-app-${name}".script);
  dropIns = lib.listToAttrs (map dropIn (lib.filter isDropIn guarded.systemd.packages));
  added = guarded.systemd.units."litefs-py-apps.service".text;
}
"""
# The directory of each application, and its units.
WANTED = {
    "vaultwarden": (
        "/var/lib/vaultwarden",
        "vaultwarden.service backup-vaultwarden.service backup-vaultwarden.timer",
    ),
    "forgejo": (
        "/var/lib/forgejo",
        "forgejo.service forgejo-dump.service forgejo-secrets.service forgejo-dump.timer",
    ),
    "gitea": ("/var/lib/gitea", "gitea.service"),
    "grafana": ("/srv/grafana", "grafana.service"),
    "home-assistant": ("/var/lib/hass", "home-assistant.service"),
    "navidrome": ("/var/lib/navidrome", "navidrome.service"),
    "paperless": (
        "/var/lib/paperless",
        "paperless-web.service paperless-consumer.service paperless-scheduler.service "
        "paperless-secret-key.service paperless-task-queue.service redis-paperless.service",
    ),
    "uptime-kuma": ("/var/lib/private/uptime-kuma", "uptime-kuma.service"),
}


@pytest.fixture(scope="module")
def told(tmp_path_factory):
    done = nix(
        *("--option", "store", tmp_path_factory.mktemp("store"), "--readonly-mode"),
        *("--eval", "--strict", "--json", "--expr", SYSTEMS, "--arg", "nixpkgs", whole_nixpkgs()),
        *("--arg", "module", ROOT / "nixos/module.nix"),
        *("--arg", "names", f"[ {' '.join(map(json.dumps, WANTED))} ]"),
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return json.loads(done.stdout)


def test_the_services_and_their_users_stay_as_they_are(told):
    assert told["guarded"] == told["plain"]
    assert told["guarded"]["failed"] == []


@pytest.mark.parametrize("name", WANTED)
def test_the_directory_and_the_units_are_derived(told, name):
    directory, units = WANTED[name]
    flags = flags_of(told["guards"][name])
    assert flags.pop("replicate", []) == ["/var/lib/redis-paperless"] * (name == "paperless")
    assert flags == {"data": [f"/litefs/{name}"], "data-at": [directory], "unit": units.split()}


@pytest.mark.parametrize("name", WANTED)
def test_each_unit_needs_the_permit_and_keeps_its_sandbox(told, name):
    units = WANTED[name][1].split()
    for unit in units:
        text = told["dropIns"][f"{unit}.d"]
        assert f"/run/litefs-py-permits/{units[0]}\n" in text
        keys = {line.partition("=")[0] for line in text.splitlines() if "=" in line}
        if unit.endswith(".timer"):
            assert keys == {"ConditionPathExists"}
        else:
            for_its_root = {"BindReadOnlyPaths"} if name == "navidrome" else set()
            assert keys == {"After", "ExecCondition", "X-StopIfChanged"} | for_its_root


def test_added_applications_find_the_programs_of_the_system(told):
    assert 'Environment="PATH=/run/current-system/sw/bin:' in told["added"]
    assert "WantedBy=litefs-py.target" in told["added"]
