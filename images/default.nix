# Images of machines: `nix build .#image-qemu-efi`, `image-raw-efi`, and `image-iso`, which installs one.
# `system-cloud` and `system-metal` are their systems without a disk, to upgrade such machines.
{
  self,
  lib,
  nixosSystem,
  system,
}:

let
  machine =
    modules:
    nixosSystem {
      modules = [ { nixpkgs.hostPlatform = system; } ] ++ modules;
    };
  appliance = machine [ self.nixosModules.appliance ];
  metal = machine [
    self.nixosModules.appliance
    ./metal.nix
  ];
  installer = machine [
    (import ./installer.nix { appliance = metal.config.system.build.toplevel; })
  ];
  inherit (appliance.config.system.build) images;
  # Like the images of nixpkgs, it has its configuration in `passthru`.
  built =
    { config, ... }:
    what: lib.recursiveUpdate config.system.build.${what} { passthru = { inherit config; }; };
in
{
  image-qemu-efi = images.qemu-efi;
  image-raw-efi = images.raw-efi;
  image-iso = built installer "isoImage";
  system-cloud = built images.qemu-efi.passthru "toplevel";
  system-metal = built metal "toplevel";
}
