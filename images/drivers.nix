# Shared by the images and the installer: the initrd finds the disk on common machines and hypervisors, and network
# cards get their firmware.
{ lib, pkgs, ... }:
let
  inherit (pkgs.stdenv.hostPlatform) isx86;
in
{
  # This has virtio, SATA, NVMe, USB controllers, VMware's LSI controller, and all firmware that may be redistributed.
  hardware.enableAllHardware = lib.mkDefault true;
  boot.initrd.availableKernelModules = [
    "usb_storage"
  ]
  ++ lib.optionals isx86 [
    # Hyper-V, VMware and Xen
    "hv_vmbus"
    "hv_storvsc"
    "vmw_pvscsi"
    "xen_blkfront"
    # The disk controllers of servers, and the one that Intel puts before NVMe disks
    "megaraid_sas"
    "mpt3sas"
    "vmd"
  ];
  hardware.cpu.amd.updateMicrocode = lib.mkDefault isx86;
  hardware.cpu.intel.updateMicrocode = lib.mkDefault isx86;
}
