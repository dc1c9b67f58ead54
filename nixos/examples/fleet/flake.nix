{
  description = "Vaultwarden on three machines, behind TLS and with a backup";

  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-26.11";
  # A checkout of litefs-py.
  inputs.litefs-py.url = "git+file:///srv/src/litefs-py";
  inputs.litefs-py.inputs.nixpkgs.follows = "nixpkgs";

  outputs =
    { nixpkgs, litefs-py, ... }:
    {
      nixosConfigurations = nixpkgs.lib.mapAttrs (
        name: machine:
        nixpkgs.lib.nixosSystem {
          system = "x86_64-linux";
          modules = [
            litefs-py.nixosModules.default
            machine
            ./system.nix
            # What `nixos-generate-config` wrote on each of them, as hardware-configuration.nix.
            (./. + "/hardware-${name}.nix")
          ];
        }
      ) (import ./machines.nix);
    };
}
