# A machine whose keys, name and network come from a cloud's user data.
{ lib, pkgs, ... }:
let
  # NixOS starts cloud-init on every machine, where it searches the network for minutes while SSH waits. This script of
  # cloud-init exits with 0 only if the firmware names a cloud or a medium has a seed, and limits the search to that.
  identify =
    pkgs.runCommand "ds-identify" { }
      "install ${pkgs.cloud-init.src}/tools/ds-identify $out";
  stage.serviceConfig.ExecCondition = "${identify}";
  # SSH starts after these stages.
  earlyStage = lib.recursiveUpdate stage { serviceConfig.TimeoutSec = lib.mkForce "5min"; };
in
{
  networking.useNetworkd = lib.mkDefault true;
  services.cloud-init = {
    enable = true;
    network.enable = true;
    # The image has no host keys, and a machine keeps its own when it gets another seed.
    settings.ssh_deletekeys = lib.mkDefault false;
  };
  environment.etc."cloud/ds-identify.cfg".text = builtins.readFile ./debian/etc/cloud/ds-identify.cfg;
  systemd.services = {
    cloud-init-local = earlyStage;
    cloud-init = earlyStage;
    cloud-config = stage;
    cloud-final = stage;
  };
  boot.growPartition = lib.mkDefault true;
}
