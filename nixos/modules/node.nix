# The node. Its unit comes from the package (images/packaging/litefs-py.service), and this module adds what NixOS needs.
{
  config,
  lib,
  pkgs,
  ...
}:

let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.litefs-py;
  hasSeed = cfg.seedFile != null;
  litefsCommands = (cfg.settings.litefs.exec or [ ]) ++ (cfg.settings.litefs.before_exec or [ ]);
  mountPoint = cfg.settings.mount.path;
  # This needs no overlay, which a machine with fixed packages (a VM test) would refuse.
  packages.litefs-py = pkgs.litefs-py or (pkgs.callPackage ../package.nix { });
in
{
  imports = [
    ./configuration.nix
    ./joining.nix
    ./secrets.nix
    ./state.nix
  ];

  options.services.litefs-py = {
    enable = lib.mkEnableOption "litefs-py, SQLite on more than one machine";

    package = lib.mkPackageOption packages "litefs-py" { };

    engine = mkOption {
      type = types.enum [
        "embedded"
        "litefs"
      ];
      default = "embedded";
      description = ''
        What replicates the databases: the daemon, or LiteFS under it (docs/install/litefs.md). All machines of a
        cluster need the same.
      '';
    };

    litefsPackage = mkOption {
      type = types.nullOr types.package;
      default = pkgs.callPackage ../pinned-litefs.nix { };
      defaultText = lib.literalMD "LiteFS 0.5.14, whichever version nixpkgs has";
      description = "The package of LiteFS, to which the module applies its patch. With `null`, the machine has no LiteFS.";
    };

    ioUring = mkOption {
      type = types.bool;
      default = true;
      description = ''
        Whether the kernel offers io_uring to FUSE file systems from the next boot on, which makes the mount faster. A kernel
        before 6.14 ignores it.
      '';
    };
  };

  config = mkIf cfg.enable {
    assertions = [
      {
        assertion = cfg.engine == "litefs" -> cfg.litefsPackage != null;
        message = "services.litefs-py: `engine = \"litefs\"` needs `litefsPackage`, and that is null.";
      }
      {
        assertion = !(config.fileSystems ? ${mountPoint});
        message = "services.litefs-py: fileSystems.\"${mountPoint}\" claims the mount point of the databases.";
      }
    ];

    environment.systemPackages = [ cfg.package ];
    # The kernel module, and fusermount3, which LiteFS needs.
    boot.kernelModules = [ "fuse" ];
    boot.kernelParams = lib.optional cfg.ioUring "fuse.enable_uring=1";
    programs.fuse.enable = lib.mkDefault true;
    users.groups.litefs-py = { };

    systemd.packages = [
      cfg.package
    ]
    # What `litefs.exec` starts would inherit the unit's hardening.
    ++ lib.optional (litefsCommands != [ ]) (
      pkgs.writeTextDir "lib/systemd/system/litefs-py.service.d/exec.conf" (
        builtins.readFile ../../images/packaging/exec.conf
      )
    );
    # Where the daemon looks for LiteFS, and LiteFS for fusermount3. A seed may choose that engine too.
    systemd.services.litefs-py = {
      path = lib.optionals ((cfg.engine == "litefs" || hasSeed) && cfg.litefsPackage != null) [
        (import ../patch-litefs.nix cfg.litefsPackage)
        pkgs.fuse3
      ];
      wantedBy = [ "multi-user.target" ];
      # The node is down only for a restart, and not for the whole switch.
      stopIfChanged = false;
      # A crash does not put the unit into the state `failed` (systemd.service(5), from version 254 on).
      serviceConfig.RestartMode = "direct";
    };
    # NixOS gives a unit its PATH, with systemctl, only if the unit is named here.
    systemd.services.litefs-py-stop.restartIfChanged = false;
    systemd.services.litefs-py-upgrade = {
      wantedBy = [ "multi-user.target" ];
      restartIfChanged = false;
    };
  };
}
