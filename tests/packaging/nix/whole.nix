# The flake over a whole nixpkgs, without a network: the derivation of each output, and some facts of its systems.
#   nix-instantiate --eval --strict --json --arg nixpkgs PATH --arg source PATH --argstr system SYSTEM \
#     --attr systems.iso whole.nix
{
  nixpkgs,
  source,
  system,
}:

let
  flake = import ./flake-of.nix;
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
  # What the module runs as LiteFS on a machine whose nixpkgs has another version.
  litefs =
    let
      newer = _: prev: { litefs = prev.litefs.overrideAttrs { version = "0.6.0"; }; };
      machine = fleet.nixosConfigurations.n1.extendModules {
        modules = [ { nixpkgs.overlays = [ newer ]; } ];
      };
    in
    (builtins.head machine.config.systemd.services.litefs-py.path).name;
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
    outputs = ours.outputs;
  };
}
