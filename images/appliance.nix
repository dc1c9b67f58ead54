# A machine that is a node, and runs the cluster's applications. The image contains no secrets, and allows no password
# login. Its identity, keys and configuration are created on the machine: from a seed, from /etc/litefs-py/first-boot, or
# by hand.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.litefs-py;
  litefs-py = cfg.package;
  # What the programs in images/machine call.
  tools = [
    litefs-py
    pkgs.gawk
    pkgs.getent
    pkgs.gnused
    pkgs.iproute2
    pkgs.util-linux
  ];
  inherit (cfg) configFile;
  mountsFor = import ../nixos/modules/mounts-for.nix;
  # Where cloud-init, the installer and images/machine/read-seed put it.
  seed = "/etc/litefs-py/seed";
  readsMedia = cfg.seedFile == seed;
  program = name: "${pkgs.runtimeShell} ${./machine + "/${name}"}";
in
{
  imports = [
    ./access.nix
    ./firewall.nix
    ../nixos/module.nix
  ];

  networking.hostName = lib.mkDefault "";
  # Each wired card uses DHCP, unless the seed or cloud-init gives it an address.
  networking.useNetworkd = lib.mkDefault true;
  # Without a DHCP server, the first boot has no network until the seed has configured it.
  systemd.network.wait-online = {
    anyInterface = lib.mkDefault true;
    timeout = lib.mkDefault 30;
  };
  # The DHCP identity follows from the card, so a reservation still applies after a reinstallation.
  systemd.network.networks = lib.mkIf (config.networking.useNetworkd && config.networking.useDHCP) {
    "99-ethernet-default-dhcp".dhcpV4Config.ClientIdentifier = lib.mkDefault "mac";
  };
  # The same for DHCPv6, and for the networks that cloud-init writes.
  systemd.network.config = {
    dhcpV4Config.DUIDType = lib.mkDefault "link-layer";
    dhcpV6Config.DUIDType = lib.mkDefault "link-layer";
  };

  # For a backup on a NAS.
  boot.supportedFilesystems = {
    cifs = lib.mkDefault true;
    nfs = lib.mkDefault true;
  };

  services.litefs-py = {
    enable = true;
    openFirewall = lib.mkDefault true;
    seedFile = lib.mkIf (cfg.join == null && !cfg.declarative) (lib.mkDefault seed);
  };
  # Its package has Compose and Buildx.
  virtualisation.docker.enable = lib.mkDefault true;
  environment.systemPackages =
    lib.optional (cfg.litefsPackage != null) (import ../nixos/patch-litefs.nix cfg.litefsPackage)
    ++ [ pkgs.sqlite ];

  systemd.services.litefs-py-seed = lib.mkIf (cfg.seedFile != null) {
    environment.LITEFS_PY_WHOLE_MACHINE = "true";
  };

  # A blank machine takes the seed from a CD or a USB stick, whenever that appears. It needs no cloud-init for that.
  services.udev.extraRules = lib.mkIf readsMedia (
    builtins.readFile ./debian/etc/udev/rules.d/90-litefs-py-seed.rules
  );
  systemd.services.litefs-py-read-seed = lib.mkIf readsMedia {
    description = "Copy the seed from a USB stick or a CD";
    unitConfig.ConditionPathExists = "!${configFile}";
    # cloud-init may be about to write the same file.
    after = [ "cloud-config.service" ];
    path = tools;
    serviceConfig = {
      Type = "oneshot";
      ExecStart = program "read-seed";
      PrivateMounts = true;
    };
  };

  systemd.services.litefs-py-first-boot = {
    description = "Make this machine a node, as /etc/litefs-py/first-boot says";
    unitConfig =
      mountsFor [
        (dirOf configFile)
        cfg.settings.data_dir
      ]
      // {
        ConditionPathExists = [
          "/etc/litefs-py/first-boot"
          "!${configFile}"
        ];
      };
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

  users.mutableUsers = lib.mkDefault false;
  users.allowNoPasswordLogin = lib.mkDefault true;
  services.openssh = {
    enable = lib.mkDefault true;
    # The seed, cloud-init and the installer write /root/.ssh/authorized_keys.
    authorizedKeysInHomedir = lib.mkDefault true;
    settings.PermitRootLogin = lib.mkDefault "prohibit-password";
  };

  image.modules = {
    qemu-efi.imports = [
      ./cloud.nix
      ./disk.nix
    ];
    raw-efi = ./disk.nix;
  };

  # Installed machines are upgraded with this module, so it stays at the release of the first images.
  system.stateVersion = lib.mkDefault "26.05";
}
