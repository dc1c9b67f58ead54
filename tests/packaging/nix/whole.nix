# The flake over a whole nixpkgs, without a network: the derivation of each output, and some facts of its systems.
#   nix-instantiate --eval --strict --json --arg nixpkgs PATH --arg source PATH --argstr system SYSTEM whole.nix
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
  derivations = builtins.mapAttrs (_: output: builtins.unsafeDiscardStringContext output.drvPath);
  # The example, whose hardware's files the test writes.
  fleet = flake (source + "/nixos/examples/fleet") {
    nixpkgs = flake nixpkgs { };
    litefs-py = ours;
  };
in
{
  checks = {
    checks = derivations ours.checks.${system};
  };
  others = {
    fleet = builtins.mapAttrs (
      _: machine: builtins.unsafeDiscardStringContext machine.config.system.build.toplevel.drvPath
    ) fleet.nixosConfigurations;
    systems = builtins.mapAttrs (_: import ./system.nix) {
      qemu-efi = ours.packages.${system}.image-qemu-efi.passthru.config;
      raw-efi = ours.packages.${system}.image-raw-efi.passthru.config;
      iso = ours.packages.${system}.image-iso.passthru.config;
      installed = ours.packages.${system}.system-metal.passthru.config;
      template = fleet.nixosConfigurations.n1.config;
    };
    packages = derivations ours.packages.${system};
    devShells = derivations ours.devShells.${system};
    formatter = builtins.unsafeDiscardStringContext ours.formatter.${system}.drvPath;
    apps = builtins.mapAttrs (
      _: app: builtins.unsafeDiscardStringContext app.program
    ) ours.apps.${system};
    modules = builtins.attrNames ours.nixosModules;
    outputs = builtins.attrNames (removeAttrs ours (builtins.attrNames known ++ [ "outPath" ]));
  };
}
