# The flake over a whole nixpkgs, without a network: the derivation of each output, and some facts of its systems.
#   nix-instantiate --eval --strict --json --arg nixpkgs PATH --arg source PATH --argstr system SYSTEM \
#     --attr systems.iso whole.nix
{
  nixpkgs,
  source,
  system,
}:

let
  # What a flake is told of itself and of its input.
  known = {
    lastModified = 1;
    lastModifiedDate = "19700101000001";
    shortRev = "0000000";
    rev = "0000000000000000000000000000000000000000";
    narHash = "";
  };
  flake =
    path: inputs:
    let
      self =
        known
        // {
          outPath = path;
        }
        // (import (path + "/flake.nix")).outputs (inputs // { inherit self; });
    in
    self;
  ours = flake source { nixpkgs = flake nixpkgs { }; };
  derivationOf = output: builtins.unsafeDiscardStringContext output.drvPath;
  derivations = builtins.mapAttrs (_: derivationOf);
  named = ours.legacyPackages.${system};
  # The example, whose hardware's files the test writes.
  fleet = flake (source + "/nixos/examples/fleet") {
    nixpkgs = flake nixpkgs { };
    litefs-py = ours;
  };
in
{
  checks = derivations ours.checks.${system};
  packages = derivations ours.packages.${system};
  named = derivations named;
  interactive = derivationOf ours.checks.${system}.vm-kill_daemon.driverInteractive;
  fleet = builtins.mapAttrs (
    _: machine: derivationOf machine.config.system.build.toplevel
  ) fleet.nixosConfigurations;
  systems = builtins.mapAttrs (_: import ./system.nix) {
    qemu-efi = named.image-qemu-efi.passthru.config;
    raw-efi = named.image-raw-efi.passthru.config;
    iso = named.image-iso.passthru.config;
    installed = named.system-metal.passthru.config;
    template = fleet.nixosConfigurations.n1.config;
  };
  others = {
    devShells = derivations ours.devShells.${system};
    formatter = derivationOf ours.formatter.${system};
    apps = builtins.mapAttrs (
      _: app: builtins.unsafeDiscardStringContext app.program
    ) ours.apps.${system};
  };
  names = builtins.mapAttrs (_: builtins.attrNames) {
    inherit named;
    checks = ours.checks.${system};
    packages = ours.packages.${system};
    modules = ours.nixosModules;
    outputs = removeAttrs ours (builtins.attrNames known ++ [ "outPath" ]);
  };
}
