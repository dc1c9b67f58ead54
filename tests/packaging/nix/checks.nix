# nixos/vm-checks.nix by nixpkgs's `lib` alone: of each check its machines, and the script that the driver runs.
#   nix-instantiate --eval --strict --json --arg nixpkgs PATH checks.nix
{ nixpkgs }:

let
  tests = import ../../../nixos/vm-checks.nix {
    lib = import (nixpkgs + "/lib");
    pkgs = {
      writeText = _: text: text;
      runCommand = _: environment: _: {
        script = environment.SCENARIO;
        interactive = environment.passthru.driverInteractive;
      };
      testers.runNixOSTest = test: {
        script = test.testScript;
        nodes = builtins.attrNames test.nodes;
        driverInteractive = test.testScript;
      };
    };
  };
in
tests // { shared = removeAttrs tests.shared [ "scenarios" ]; }
