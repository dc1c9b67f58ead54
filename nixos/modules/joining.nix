# How a machine finds its cluster: by a seed or by a token, and through which ports.
{
  config,
  lib,
  ...
}:

let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.litefs-py;
  program = lib.getExe cfg.package;
  hasSeed = cfg.seedFile != null;
  seed = toString cfg.seedFile;
  token = toString cfg.join.tokenFile;

  # `join` listens on the port where the others reach the machine.
  meshAddress = cfg.givenSettings.mesh.listen or cfg.join.address or cfg.settings.mesh.listen;
  meshPort = builtins.match ".*:([0-9]+)" meshAddress;
  # The machines of a seed find each other on the port below.
  portsOf = port: lib.optional hasSeed (port - 1) ++ [ port ];

  # An empty value removes what the package's unit has.
  instead = value: [
    ""
    value
  ];
  joinedExitCode = 10;
in
{
  options.services.litefs-py = {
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
            name = mkOption {
              type = types.str;
              default = config.networking.hostName;
              defaultText = lib.literalExpression "config.networking.hostName";
              description = "This node's name.";
            };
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
  };

  config = mkIf cfg.enable {
    assertions = [
      {
        assertion = !(cfg.declarative && cfg.join != null);
        message = "services.litefs-py: `join` writes the configuration, `declarative` makes it from `settings`: choose one.";
      }
      {
        assertion = hasSeed -> (!cfg.declarative && cfg.join == null);
        message = "services.litefs-py: `seedFile` writes the configuration, so remove `join` and `declarative`, or the seed.";
      }
      {
        assertion = cfg.openFirewall -> meshPort != null;
        message = "services.litefs-py: \"${meshAddress}\" has no port that openFirewall could open: write HOST:PORT.";
      }
    ];

    networking.firewall.allowedTCPPorts = mkIf (cfg.openFirewall && meshPort != null) (
      portsOf (lib.toInt (lib.head meshPort))
    );

    # Without the file, the service is skipped and does not fail. The path unit starts it when the file arrives. A seed may be
    # larger than the 1 MB that systemd allows for credentials (systemd.exec(5)).
    systemd.services.litefs-py-seed = mkIf hasSeed {
      wantedBy = [ "multi-user.target" ];
      # The programs of the running system, such as Docker if it is enabled.
      path = [ "/run/current-system/sw" ];
      unitConfig.ConditionPathExists = instead seed;
      serviceConfig.ExecStart = instead "${program} apply-seed ${lib.escapeShellArg seed}";
    };
    systemd.paths.litefs-py-seed = mkIf hasSeed {
      wantedBy = [ "paths.target" ];
      pathConfig.PathChanged = instead seed;
    };

    # The token and the other nodes may come later, so each run is one attempt with the token as it is then. A failed
    # attempt exits with 0, because a switch fails if a unit waits for its restart after another code.
    systemd.services.litefs-py-join = mkIf (cfg.join != null) {
      description = "Join the litefs-py cluster";
      # The node does not want this unit, because a retry of it would then start nothing.
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      unitConfig.ConditionPathExists = "!${cfg.configFile}";
      unitConfig.StartLimitIntervalSec = 0;
      serviceConfig = {
        Type = "exec";
        LoadCredential = "token:${token}";
        # With a fallback, a missing file does not fail the unit (systemd.exec(5)).
        SetCredential = "token:missing";
        Restart = "always";
        RestartSec = 5;
        SuccessExitStatus = joinedExitCode;
        RestartPreventExitStatus = joinedExitCode;
      };
      script = ''
        token=${lib.escapeShellArg token} own=${lib.escapeShellArg cfg.configFile}
        if [ -e "$own" ]; then
          echo "this machine has its configuration"
        elif [ ! -e "$token" ]; then
          echo "there is no $token: services.litefs-py.join.tokenFile names the file of what" \
            "'litefs-py token create' prints on another node" >&2
        elif ! stat -Lc %a "$token" | grep -q '00$'; then
          echo "others than root can read $token, and who has it can join: chmod 600 it" >&2
        else
          ${program} join - --server ${lib.escapeShellArg (lib.concatStringsSep "," cfg.join.servers)} \
            --name ${lib.escapeShellArg cfg.join.name} --address ${lib.escapeShellArg cfg.join.address} \
            --engine ${lib.escapeShellArg (cfg.settings.engine or cfg.engine)} \
            <"$CREDENTIALS_DIRECTORY/token" || true
        fi
        [ -e "$own" ] || exit 0
        systemctl start --no-block litefs-py.service
        exit ${toString joinedExitCode}
      '';
    };
  };
}
