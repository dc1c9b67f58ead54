# The disk and the boot loader of a machine with the appliance, as images/install and the images lay them out.
{ config, lib, ... }:
let
  # disko lays out the disks itself, and defines their file systems.
  hasDisko = config.disko.enableConfig or false && config.disko.devices.disk != { };
in
{
  imports = [ ./drivers.nix ];

  boot.loader.systemd-boot.enable = lib.mkDefault true;
  # Each system that can be booted keeps its kernel and its initrd on the boot partition.
  boot.loader.systemd-boot.configurationLimit = lib.mkDefault 5;
  # The firmware finds the loader by its default name, so no EFI variable is written.
  boot.loader.efi.canTouchEfiVariables = lib.mkDefault false;
  boot.growPartition = lib.mkIf (!hasDisko) (lib.mkDefault true);
  fileSystems = lib.mkIf (!hasDisko) {
    "/" = {
      device = lib.mkDefault "/dev/disk/by-label/nixos";
      fsType = lib.mkDefault "ext4";
      autoResize = lib.mkDefault true;
    };
    "/boot" = {
      device = lib.mkDefault "/dev/disk/by-label/ESP";
      fsType = lib.mkDefault "vfat";
      options = [ "umask=0077" ];
    };
  };
}
