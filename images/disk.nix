# The disk images. They replace the ones of nixpkgs, which have 256 MiB for the kernels and 512 MiB of free space.
{
  config,
  lib,
  modulesPath,
  pkgs,
  ...
}:
{
  imports = [ ./metal.nix ];

  # A qcow2 only takes the space that it uses. A raw image stays small, and grows to the disk that it is written to.
  virtualisation.diskSize = lib.mkIf (config.image.format == "qcow2") (lib.mkDefault (32 * 1024));
  system.build.image = lib.mkForce (
    import (modulesPath + "/../lib/make-disk-image.nix") {
      inherit config lib pkgs;
      inherit (config.image) baseName format;
      inherit (config.virtualisation) diskSize;
      partitionTableType = "efi";
      bootSize = "1024M";
      additionalSpace = "2048M";
      copyChannel = false;
    }
  );
}
