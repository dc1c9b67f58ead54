# The disk and the boot loader of a machine with the appliance, as images/install and the images lay them out.
{ lib, ... }:
{
  imports = [ ./drivers.nix ];

  boot.loader.systemd-boot.enable = true;
  # Each system that can be booted keeps its kernel and its initrd on the boot partition.
  boot.loader.systemd-boot.configurationLimit = lib.mkDefault 5;
  # The firmware finds the loader by its default name, so no EFI variable is written.
  boot.loader.efi.canTouchEfiVariables = false;
  boot.growPartition = lib.mkDefault true;
  fileSystems = {
    "/" = {
      device = "/dev/disk/by-label/nixos";
      fsType = "ext4";
      autoResize = true;
    };
    "/boot" = {
      device = "/dev/disk/by-label/ESP";
      fsType = "vfat";
      options = [ "umask=0077" ];
    };
  };
}
