# The disk images. They replace the ones of nixpkgs, which have 256 MiB for the kernels and 512 MiB of free space.
{
  config,
  lib,
  modulesPath,
  pkgs,
  ...
}:
let
  inherit (config.virtualisation) diskSize;
  # The build holds a raw disk beside the qcow2, and its cptofs can hang on a large one. So a qcow2
  # is made as small as a raw image, and enlarged at the end. Its root file system grows at the first boot.
  isEnlarged = config.image.format == "qcow2" && diskSize != "auto";
in
{
  imports = [ ./metal.nix ];

  # A qcow2 only takes the space that it uses. A raw image stays small, and grows to the disk that it is written to.
  virtualisation.diskSize = lib.mkIf (config.image.format == "qcow2") (lib.mkDefault (32 * 1024));
  system.build.image = lib.mkForce (
    import (modulesPath + "/../lib/make-disk-image.nix") {
      inherit config lib pkgs;
      inherit (config.image) baseName format;
      diskSize = if isEnlarged then "auto" else diskSize;
      postVM = lib.optionalString isEnlarged ''
        ${pkgs.qemu-utils}/bin/qemu-img resize -f qcow2 $diskImage ${toString diskSize}M
      '';
      partitionTableType = "efi";
      bootSize = "1024M";
      additionalSpace = "2048M";
      copyChannel = false;
    }
  );
}
