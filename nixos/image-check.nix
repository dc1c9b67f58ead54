# Boots three guests from the unchanged qcow2 and one seed (vm-tests/nixos/image/boot.py). The test's only node is their
# client.
{ pkgs, image }:

let
  inherit (pkgs) lib;
  inherit (pkgs.stdenv.hostPlatform) isx86 qemuArch;
  board = if isx86 then "q35" else "virt,gic-version=max";
  given = {
    QEMU = "${pkgs.qemu_test}/bin/qemu-system-${qemuArch} -machine ${board},accel=kvm:tcg -cpu max";
    QEMU_IMG = "${pkgs.qemu_test}/bin/qemu-img";
    FIRMWARE = pkgs.OVMF.fd.firmware;
    IMAGE = "${image}/${image.passthru.filePath}";
    # The sandbox has no registry, so the seed builds its application from this one program.
    BUSYBOX = "${pkgs.pkgsStatic.busybox}/bin/busybox";
  };
in
pkgs.testers.runNixOSTest {
  name = "litefs-py-image";
  nodes.client.environment.systemPackages = [
    pkgs.curl
    pkgs.litefs-py
    pkgs.openssh
  ];
  testScript =
    lib.concatStrings (lib.mapAttrsToList (name: value: "${name} = \"${value}\"\n") given)
    + builtins.readFile ../vm-tests/nixos/image/boot.py;
  globalTimeout = 30 * 60;
}
