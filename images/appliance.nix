# A machine that is only a node. The image contains no secrets, and allows no password login. Its identity, keys and
# configuration are created on the machine, from /etc/litefs-py/first-boot or by hand.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  litefs-py = config.services.litefs-py.package;
  # What the programs in images/machine call.
  tools = [
    litefs-py
    pkgs.gawk
    pkgs.getent
    pkgs.gnused
    pkgs.iproute2
    pkgs.util-linux
  ];
  inherit (config.services.litefs-py) configFile;
  program = name: "${pkgs.runtimeShell} ${./machine + "/${name}"}";
in
{
  imports = [
    ./access.nix
    ../nixos/module.nix
  ];

  networking.hostName = lib.mkDefault "";
  networking.firewall.enable = true;

  services.litefs-py = {
    enable = true;
    openFirewall = true;
  };

  systemd.services.litefs-py-first-boot = {
    description = "Make this machine a node, as /etc/litefs-py/first-boot says";
    unitConfig.ConditionPathExists = [
      "/etc/litefs-py/first-boot"
      "!${configFile}"
    ];
    wants = [ "network-online.target" ];
    # The files that cloud-init writes have to exist first.
    after = [
      "network-online.target"
      "cloud-config.service"
    ];
    wantedBy = [ "multi-user.target" ];
    path = tools;
    environment.LITEFS_PY_CONFIG = configFile;
    serviceConfig = {
      Type = "oneshot";
      ExecStart = program "first-boot";
      # The node that is asked may not be up yet.
      Restart = "on-failure";
      RestartSec = "10s";
    };
  };

  # Shows the node's status above the login prompt of the console.
  environment.etc."issue.d/litefs-py.issue".source = "/run/litefs-py.issue";
  systemd.services.litefs-py-console = {
    description = "Show on the console how the node stands";
    path = tools;
    environment.LITEFS_PY_CONFIG = configFile;
    serviceConfig = {
      Type = "oneshot";
      ExecStart = program "console";
      TimeoutStartSec = "30s";
    };
  };
  systemd.timers.litefs-py-console = {
    wantedBy = [ "timers.target" ];
    timerConfig = {
      OnActiveSec = "5s";
      OnUnitInactiveSec = "30s";
      AccuracySec = "5s";
    };
  };

  users.mutableUsers = false;
  users.allowNoPasswordLogin = true;
  services.openssh = {
    enable = true;
    settings.PermitRootLogin = "prohibit-password";
  };

  image.modules = {
    qemu-efi = ./cloud.nix;
    raw-efi = {
      boot.growPartition = true;
      hardware.enableRedistributableFirmware = true;
    };
  };

  system.stateVersion = lib.mkDefault "26.05";
}
