# The disk and the boot loader of a machine with the appliance, as images/install and the images lay them out.
{
  boot.loader.systemd-boot.enable = true;
  # The firmware finds the loader by its default name, so no EFI variable is written.
  boot.loader.efi.canTouchEfiVariables = false;
  hardware.enableAllHardware = true;
  hardware.enableRedistributableFirmware = true;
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
