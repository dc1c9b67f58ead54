# `services.litefs-py`. The unit comes from the package (images/packaging/litefs-py.service), and this module adds what NixOS
# needs.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:

let
  inherit (lib)
    mkEnableOption
    mkIf
    mkMerge
    mkOption
    types
    ;
  cfg = config.services.litefs-py;
  format = pkgs.formats.yaml { };
  program = lib.getExe cfg.package;

  # Null values are left out, so the daemon uses its default or reports the missing setting.
  withoutNull =
    value:
    if lib.isList value then
      map withoutNull value
    else if lib.isAttrs value && !lib.isDerivation value then
      lib.mapAttrs (_: withoutNull) (lib.filterAttrs (_: each: each != null) value)
    else
      value;
  said = withoutNull cfg.settings;
  # Only the settings that were set explicitly. Everything else in a machine's own file is left alone.
  given = withoutNull (
    (lib.mergeDefinitions [
      "services"
      "litefs-py"
      "settings"
    ] format.type options.services.litefs-py.settings.definitionsWithLocations).mergedValue
  );
  # The settings that `litefs-py init` and `join` write for a machine.
  identity = [
    "bootstrap"
    "cluster"
    "members"
    "node"
  ];

  option = type: description: mkOption { inherit type description; };
  # Helpers for an option with a default, and for an optional one.
  string = default: description: option types.str description // { inherit default; };
  text = description: option (types.nullOr types.str) description // { default = null; };
  optional = type: description: option (types.nullOr type) description // { default = null; };
  texts = optional (types.listOf types.str);
  # Part of the configuration. The program checks the keys that have no option.
  section =
    options:
    types.submodule {
      freeformType = format.type;
      inherit options;
    };
  hostName =
    description:
    string config.networking.hostName description
    // {
      defaultText = lib.literalExpression "config.networking.hostName";
    };

  backupTarget = section {
    url = option types.str "`file:///PATH` or `s3://BUCKET/PREFIX?region=REGION`.";
    credentials = text "For S3: a file like `~/.aws/credentials`; not in the store.";
    key_file = text "File with the key that encrypts the backup; not in the store.";
  };
  backup = section {
    targets = optional (types.listOf backupTarget) "Where the backup goes.";
    interval = text "How often changes are sent, such as `1s`.";
    keep = text "For how long every state can be restored, such as `168h`.";
    exclude = texts "Databases that are left out. `*` stands for any characters.";
    drill_interval = text "How often a follower restores everything as a test.";
    drill_changed_interval = text "How often it restores what has changed.";
  };
  eventType = types.enum [
    "position"
    "deleted"
    "leader"
    "members"
    "health"
    "application"
  ];
  webhook = section {
    url = option types.str "Where events are posted. Every local user can read it.";
    secret_file = text "File with the key that signs requests; not in the store.";
    databases = texts "Only events of these databases. `*` stands for any characters.";
    types = optional (types.listOf eventType) "Only events of these types.";
  };

  isNative = pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform;
  # A program that can run on the machine that builds the system.
  checker =
    if isNative then
      program
    else
      lib.getExe (pkgs.buildPackages.litefs-py or (pkgs.buildPackages.callPackage ./package.nix { }));
  # Checked when the system is built, not when it is switched to.
  checked =
    name: settings: whole:
    pkgs.runCommand name
      {
        source = format.generate name settings;
        checked = format.generate name whole;
      }
      ''
        ${checker} config check --text-only $checked
        cp $source $out
      '';
  configuration = checked "litefs-py.yml" said said;
  # The settings are checked together with a sample configuration of a machine.
  applied = checked "litefs-py-settings.yml" given (
    {
      cluster = "checked";
      node = {
        id = 1;
        name = "n1";
      };
      members = [
        {
          id = 1;
          name = "n1";
          address = "n1:4321";
        }
      ];
    }
    // given
  );
  # `given` has the definitions as they were written. Nix checks the type of an option only when its value is used.
  typed = {
    inherit (cfg.settings) backup webhooks;
    inherit (cfg.settings.mount) exec files;
  };
  inPlace = !cfg.declarative && builtins.deepSeq typed (given != { });

  # `join` listens on the port where the others reach the machine.
  meshAddress =
    given.mesh.listen or (if cfg.join != null then cfg.join.address else cfg.settings.mesh.listen);
  meshPort = builtins.match ".*:([0-9]+)" meshAddress;
  mountPoint = cfg.settings.mount.path;
  hasSeed = cfg.seedFile != null;
  # The machines of a seed find each other on the port below.
  portsOf = port: lib.optional hasSeed (port - 1) ++ [ port ];
  # The programs of the running system, such as Docker if it is enabled.
  system = "/run/current-system/sw";

  # For programs that would look in /etc/litefs-py.
  elsewhere = lib.optionalAttrs (cfg.configFile != options.services.litefs-py.configFile.default) {
    LITEFS_PY_CONFIG = cfg.configFile;
  };
  fixedEtc =
    (config.system.etc.overlay.enable or false) && !(config.system.etc.overlay.mutable or true);
  # Whether the machine's own configuration is on a file system other than `/`.
  isKept = lib.any (point: point != "/" && lib.hasPrefix "${point}/" cfg.configFile) (
    lib.attrNames config.fileSystems
  );
  wipedRoot = (config.fileSystems."/".fsType or "") == "tmpfs" && !isKept;

  # Collects the file under this key from each entry of a list in `settings`.
  filesOf =
    name: entries: key:
    let
      named = index: "settings.${name}.${toString index}.${key}";
      pair = index: entry: lib.nameValuePair (named index) (entry.${key} or null);
    in
    lib.listToAttrs (lib.imap0 pair entries);
  targetFiles = filesOf "backup.targets" (said.backup.targets or [ ]);
  webhookFiles = filesOf "webhooks" (said.webhooks or [ ]);
  # Files that hold secrets, by the option that names them.
  secrets =
    lib.optionalAttrs (cfg.join != null) { "join.tokenFile" = cfg.join.tokenFile; }
    // lib.optionalAttrs hasSeed { inherit (cfg) seedFile; }
    // lib.optionalAttrs (cfg.environmentFile != null) { environmentFile = cfg.environmentFile; }
    // targetFiles "credentials"
    // targetFiles "key_file"
    // webhookFiles "secret_file"
    // {
      "settings.mesh.tls.key" = cfg.settings.mesh.tls.key;
      "settings.mesh.tls.ca_key" = cfg.settings.mesh.tls.ca_key or null;
      "settings.api.token_file" = cfg.settings.api.token_file or null;
    };
  withLitefs = cfg.engine == "litefs";

  inStore = file: lib.hasPrefix builtins.storeDir (toString file);
  # A path without quotes is copied into the store when the configuration is written.
  isCopied = option: file: lib.hasPrefix "settings." option && builtins.isPath file;
in
{
  imports = [
    ./apps.nix
    ./witness.nix
    (lib.mkAliasOptionModule
      [ "services" "litefs-py" "users" ]
      [ "services" "litefs-py" "applications" ]
    )
  ];

  options.services.litefs-py = {
    enable = mkEnableOption "litefs-py, SQLite on more than one machine";

    package = mkOption {
      type = types.package;
      # This needs no overlay, which a machine with fixed packages (a VM test) would refuse.
      default = pkgs.litefs-py or (pkgs.callPackage ./package.nix { });
      defaultText = lib.literalExpression "pkgs.litefs-py, of the overlay if there is one";
      description = "The litefs-py package to use.";
    };

    engine = mkOption {
      type = types.enum [
        "embedded"
        "litefs"
      ];
      default = "embedded";
      description = ''
        What replicates the databases: the daemon, or an unmodified LiteFS under it (docs/reference/litefs.md). All machines of a
        cluster need the same.
      '';
    };

    litefsPackage = lib.mkPackageOption pkgs "litefs" { nullable = true; };

    declarative = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether `/etc/litefs-py/config.yml` is made from `settings`. Otherwise `seedFile`, `join`, `litefs-py init` or
        `litefs-py join` writes it, and the service starts once it is there.
      '';
    };

    configFile = mkOption {
      type = types.str;
      default = "/etc/litefs-py/config.yml";
      example = "/persist/litefs-py/config.yml";
      description = ''
        The machine's own configuration, with certificates and key in `tls` beside it. A node that loses them has to join
        again, so if `/etc` is read-only or does not survive a boot, name a directory that does.
      '';
    };

    settings = mkOption {
      default = { };
      description = ''
        The configuration (docs/reference/configuration.md). With `declarative` it is the whole file. Otherwise each start of the node
        writes these settings into the machine's own file, which keeps the rest; `cluster`, `node`, `members` and `bootstrap`
        cannot be set then.
      '';
      type = types.submodule {
        freeformType = format.type;
        options = {
          cluster = text "Name of the cluster.";
          bootstrap = mkOption {
            type = types.bool;
            default = false;
            description = "Whether this machine begins the cluster: true on one.";
          };
          node = mkOption {
            default = null;
            description = "Which member this machine is.";
            type = types.nullOr (
              types.submodule {
                options = {
                  id = option types.ints.positive "Its number, never used again.";
                  name = hostName "Its name.";
                };
              }
            );
          };
          members = mkOption {
            default = null;
            description = "All members, the same list on every one.";
            example = lib.literalExpression ''[ { id = 1; name = "n1"; address = "10.0.0.1:4321"; } ]'';
            type = types.nullOr (
              types.listOf (
                types.submodule {
                  freeformType = format.type;
                  options = {
                    id = option types.ints.positive "The member's number.";
                    name = option types.str "The member's name, as in its certificate.";
                    address = option types.str "Where the others reach it: `host:port`.";
                  };
                }
              )
            );
          };
          data_dir = string "/var/lib/litefs-py" "The directory in which the node stores its data.";
          backup = optional backup "Continuous backup (docs/operate/backup.md).";
          webhooks = optional (types.listOf webhook) "Where events go (docs/reference/events.md).";
          mount = mkOption {
            default = { };
            description = "Where applications find the databases.";
            type = types.submodule {
              freeformType = format.type;
              options = {
                path = string "/litefs" "The mount point.";
                owner = string "root" "Owner of the files.";
                group = string "root" "Group of the files.";
                mode = text "Mode of the files, in octal, as text.";
                files = optional types.bool ''
                  Whether the mount also takes directories and ordinary files; the same on all machines. With `null` a cluster
                  keeps the mode that it has.
                '';
                exec = optional types.bool ''
                  Whether programs and libraries on the mount can be executed. They can unless this is `false`.
                '';
              };
            };
          };
          mesh = mkOption {
            default = { };
            description = "How the nodes talk to each other.";
            type = types.submodule {
              freeformType = format.type;
              options = {
                listen = string "0.0.0.0:4321" "Address and port to listen on.";
                tls = mkOption {
                  default = { };
                  description = "The certificates, by their files.";
                  type = types.submodule {
                    freeformType = format.type;
                    options = {
                      ca = text "Certificate of the cluster's CA.";
                      cert = text "This machine's certificate.";
                      key = text "Its key; not in the store.";
                    };
                  };
                };
              };
            };
          };
        };
      };
    };

    seedFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = "/run/secrets/litefs-py.seed";
      description = ''
        The file `litefs-py.seed` that `litefs-py seed` has made (docs/install/appliance.md). Machines with the same seed form their
        cluster by themselves. Only root may read it, so it cannot be in the store. It may arrive after the switch.
      '';
    };

    join = mkOption {
      default = null;
      description = ''
        Joins a cluster by a token when the machine starts without a configuration.
      '';
      type = types.nullOr (
        types.submodule {
          options = {
            tokenFile = mkOption {
              type = types.path;
              example = "/run/secrets/litefs-py-token";
              description = "File that holds the token; not in the store.";
            };
            servers = mkOption {
              type = types.nonEmptyListOf types.str;
              example = [ "10.0.0.1:4321" ];
              description = "Nodes to ask, one after the other.";
            };
            name = hostName "This node's name.";
            address = mkOption {
              type = types.str;
              example = "10.0.0.2:4321";
              description = "Where the other nodes reach this one.";
            };
          };
        }
      );
    };

    openFirewall = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether to open the port of `settings.mesh.listen` or `join.address`, and with `seedFile` also the port below it.
        The API stays on loopback.
      '';
    };

    environmentFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      description = "Environment of the daemon (systemd.exec(5)); not in the store.";
    };

    applications = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "myapp" ];
      description = ''
        Services that use the databases, without `.service`: started once the mount is there, stopped before it goes.
      '';
    };

    native.services = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "myapp" ];
      description = ''
        Services that get the native library by `LD_PRELOAD` (docs/reference/performance.md), without `.service`.
      '';
    };

    native.writes = mkOption {
      type = types.bool;
      default = true;
      description = "Whether the library also speeds up the writes of those services.";
    };
  };

  config = mkIf cfg.enable (mkMerge [
    {
      assertions =
        lib.mapAttrsToList (option: file: {
          assertion = !inStore file && !isCopied option file;
          message = "services.litefs-py.${option} is in the Nix store, which everyone can read: name a file outside, as text.";
        }) secrets
        ++ [
          {
            assertion = !(cfg.declarative && cfg.join != null);
            message = "services.litefs-py: `join` writes the configuration, `declarative` makes it from `settings`: choose one.";
          }
          {
            assertion = hasSeed -> (!cfg.declarative && cfg.join == null);
            message = "services.litefs-py: `seedFile` writes the configuration, so remove `join` and `declarative`, or the seed.";
          }
          {
            assertion = withLitefs -> cfg.litefsPackage != null;
            message = "services.litefs-py: `engine = \"litefs\"` needs `litefsPackage`, and that is null.";
          }
          {
            assertion = !(config.fileSystems ? ${mountPoint});
            message = "services.litefs-py: fileSystems.\"${mountPoint}\" claims the mount point of the databases.";
          }
          {
            assertion = cfg.openFirewall -> meshPort != null;
            message = "services.litefs-py: \"${meshAddress}\" has no port that openFirewall could open: write HOST:PORT.";
          }
          {
            assertion = !lib.any (lib.hasSuffix ".service") cfg.applications;
            message = "services.litefs-py.applications has names of services without `.service`.";
          }
          {
            assertion = !lib.any (lib.hasSuffix ".service") cfg.native.services;
            message = "services.litefs-py.native.services has names of services without `.service`.";
          }
          {
            assertion = cfg.declarative || !lib.any (key: given ? ${key}) identity;
            message = "services.litefs-py.settings: ${lib.concatStringsSep ", " identity} are given to a machine by `litefs-py init` or `join`; with `declarative` alone they stand here.";
          }
          {
            assertion = cfg.declarative || !(fixedEtc && lib.hasPrefix "/etc/" cfg.configFile);
            message = "services.litefs-py: /etc of this system cannot be written, and the node's identity would be in ${cfg.configFile}: name another configFile, or use `declarative`.";
          }
        ];
      warnings = lib.optional (wipedRoot && !cfg.declarative) ''
        services.litefs-py: `/` of this system is a tmpfs, so that the node's identity in ${cfg.configFile} is lost with each boot: name a configFile on a file system that stays.
      '';

      environment.systemPackages = [ cfg.package ];
      # The kernel module, and fusermount3, which LiteFS needs.
      boot.kernelModules = [ "fuse" ];
      programs.fuse.enable = lib.mkDefault true;
      users.groups.litefs-py = { };
      networking.firewall.allowedTCPPorts = mkIf (cfg.openFirewall && meshPort != null) (
        portsOf (lib.toInt (lib.head meshPort))
      );

      systemd.packages = [
        cfg.package
      ]
      # What `litefs.exec` starts would inherit the unit's hardening.
      ++ lib.optional ((cfg.settings.litefs.exec or [ ]) != [ ]) (
        pkgs.writeTextDir "lib/systemd/system/litefs-py.service.d/exec.conf" (
          builtins.readFile ../images/packaging/exec.conf
        )
      );
      # Where the daemon looks for LiteFS, and LiteFS for fusermount3. A seed may choose that engine too.
      systemd.services.litefs-py = {
        path = lib.optionals ((withLitefs || hasSeed) && cfg.litefsPackage != null) [
          cfg.litefsPackage
          pkgs.fuse3
        ];
        wantedBy = [ "multi-user.target" ];
        # The node is down only for a restart, and not for the whole switch.
        stopIfChanged = false;
        serviceConfig = {
          EnvironmentFile = mkIf (cfg.environmentFile != null) cfg.environmentFile;
          # A crash does not put the unit into the state `failed` (systemd.service(5), from version 254 on).
          RestartMode = "direct";
        };
      };
      # NixOS gives a unit its PATH, with systemctl, only if the unit is named here.
      systemd.services.litefs-py-stop.restartIfChanged = false;
      systemd.services.litefs-py-upgrade = {
        wantedBy = [ "multi-user.target" ];
        environment = lib.optionalAttrs (!cfg.declarative) elsewhere;
        restartIfChanged = false;
      };
    }

    (mkIf (!cfg.declarative) {
      # The command line reads it, too.
      environment.sessionVariables = elsewhere;
      systemd.services.litefs-py.environment = elsewhere;
      # The group uses the command line. Only root reads the keys.
      systemd.tmpfiles.rules = [ "d ${dirOf cfg.configFile} 0750 root litefs-py -" ];
      services.litefs-py.settings.engine = mkIf withLitefs (lib.mkDefault cfg.engine);
    })

    (mkIf inPlace {
      systemd.services.litefs-py = {
        restartTriggers = [ applied ];
        preStart = ''
          own=${lib.escapeShellArg cfg.configFile}
          ${lib.getExe pkgs.yq-go} eval-all -P '. as $file ireduce ({}; . * $file)' "$own" ${applied} >"$own.new"
          chmod --reference="$own" "$own.new"
          mv "$own.new" "$own"
        '';
      };
    })

    (mkIf cfg.declarative {
      services.litefs-py.settings.engine = lib.mkDefault cfg.engine;
      environment.etc."litefs-py/config.yml".source = configuration;
      systemd.services.litefs-py.restartTriggers = [ configuration ];
    })

    (mkIf (cfg.join != null) {
      systemd.services.litefs-py-join = {
        description = "Join the litefs-py cluster";
        # The node does not want this unit, because a retry of it would then start nothing.
        wantedBy = [ "multi-user.target" ];
        wants = [ "network-online.target" ];
        after = [ "network-online.target" ];
        unitConfig.ConditionPathExists = "!${cfg.configFile}";
        environment = elsewhere;
        serviceConfig.Type = "exec";
        # The token and the other nodes may come later. The script retries by itself, because a switch fails if a unit
        # waits for its restart.
        script = ''
          file=${lib.escapeShellArg (toString cfg.join.tokenFile)}
          try_to_join() {
            if [ ! -e "$file" ]; then
              echo "there is no $file: services.litefs-py.join.tokenFile names the file of what" \
                "'litefs-py token create' prints on another node" >&2
              return 1
            fi
            case $(stat -Lc %a "$file") in
            *00) ;;
            *)
              echo "others than root can read $file, and who has it can join: chmod 600 it" >&2
              return 1
              ;;
            esac
            ${program} join - --server ${lib.escapeShellArg (lib.concatStringsSep "," cfg.join.servers)} \
              --name ${lib.escapeShellArg cfg.join.name} --address ${lib.escapeShellArg cfg.join.address} \
              < "$file"
          }
          until [ -e ${lib.escapeShellArg cfg.configFile} ] || try_to_join; do
            sleep 5
          done
          systemctl start --no-block litefs-py.service
        '';
      };
    })

    (mkIf hasSeed (
      let
        file = toString cfg.seedFile;
        # An empty value removes what the package's unit has.
        instead = value: [
          ""
          value
        ];
      in
      {
        # Without the file, the service is skipped and does not fail. The path unit starts it when the file arrives.
        systemd.services.litefs-py-seed = {
          wantedBy = [ "multi-user.target" ];
          path = [ system ];
          environment = elsewhere;
          unitConfig.ConditionPathExists = instead file;
          serviceConfig.ExecStart = instead "${program} apply-seed ${lib.escapeShellArg file}";
        };
        systemd.paths.litefs-py-seed = {
          wantedBy = [ "paths.target" ];
          pathConfig.PathChanged = instead file;
        };
        services.litefs-py.addedApps.enable = lib.mkDefault (
          !withLitefs && cfg.settings.mount.files != false
        );
      }
    ))

    (mkIf (cfg.native.services != [ ]) {
      warnings = lib.optional (!isNative) ''
        services.litefs-py.native.services: a package that is built on another kind of machine has no native library.
      '';
      environment.pathsToLink = [ "/lib/litefs-py" ];
      systemd.services = lib.genAttrs cfg.native.services (_: {
        # With a path of the store, each upgrade of litefs-py would change these units, and restart them.
        environment.LD_PRELOAD = "/run/current-system/sw/lib/litefs-py/native.so";
        environment.LITEFS_PY_NATIVE = mkIf (!cfg.native.writes) "reads";
      });
    })

    {
      systemd.services = lib.genAttrs cfg.applications (_: {
        requires = [ "litefs-py.target" ];
        after = [ "litefs-py.target" ];
        wantedBy = [ "litefs-py.target" ];
      });
    }
  ]);
}
