# `nix build .#module-NAME`: the examples as whole systems.
{
  self,
  lib,
  pkgs,
  nixosSystem,
}:

let
  # The system is evaluated down to its derivation. Nothing is built.
  evaluated =
    name: module:
    let
      machine = nixosSystem {
        modules = [
          self.nixosModules.default
          module
          {
            nixpkgs.hostPlatform = pkgs.stdenv.hostPlatform.system;
            boot.isContainer = true;
            documentation.enable = false;
            system.stateVersion = "26.11";
          }
        ];
      };
    in
    pkgs.writeText "litefs-py-module-${name}" (
      builtins.unsafeDiscardStringContext machine.config.system.build.toplevel.drvPath
    );

  fleet = import ./examples/fleet/machines.nix;
  modules = {
    declarative = import ./examples/declarative.nix;
    tokens = (import ./examples/tokens.nix).n2;
    vaultwarden = import ./examples/vaultwarden.nix;
    litefs.services.litefs-py = {
      enable = true;
      engine = "litefs";
    };
  }
  // lib.mapAttrs' (name: lib.nameValuePair "fleet-${name}") fleet;
in
lib.mapAttrs' (name: module: lib.nameValuePair "module-${name}" (evaluated name module)) modules
