# `services.litefs-py.apps`: an existing service runs on one machine at a time, under a guard (docs/applications.md).
{ config, lib, ... }:

let
  inherit (lib) mkForce mkOption types;
  cfg = config.services.litefs-py;

  option =
    type: default: description:
    mkOption { inherit type default description; };
  optionalText = option (types.nullOr types.str) null;
  texts = option (types.listOf types.str) [ ];

  app =
    { name, config, ... }:
    let
      text =
        default: shown: description:
        option types.str default description // { defaultText = lib.literalExpression shown; };
    in
    {
      options = {
        service = text name "name" "The service to run, without `.service`.";
        directory = text name "name" "Its directory, relative to the mount.";
        stateDirectory = text "/var/lib/${config.service}" ''"/var/lib/''${service}"'' ''
          Where the service expects its files. The directory on the mount is bound over it.
        '';
        user = text config.service "service" "The user that the service runs as.";
        group = text config.user "user" "That user's group.";
        uid = mkOption {
          type = types.ints.unsigned;
          description = "The user's number. It has to be the same on all machines, because the mount stores numbers.";
        };
        gid = option types.ints.unsigned config.uid "The group's number." // {
          defaultText = lib.literalExpression "uid";
        };
        subdirectories = texts ''
          Directories to make in it before each start, with parents listed first. The service's own tmpfiles rules only
          reach the local disk.
        '';
        companions = texts ''
          Other services that use the same files, such as that of a timer, without `.service`. They are skipped on a
          machine that does not run the application.
        '';
        listen = optionalText "Where each machine accepts clients, such as `:3000`.";
        to = optionalText "Where the service listens, such as `127.0.0.1:3001`.";
        address = optionalText "A floating address, such as `192.168.1.50/24`.";
        health = optionalText "A URL that answers while the service is healthy.";
        prefer = optionalText "The node that should run it whenever it can.";
        version = optionalText "Its version. A machine with an older one does not take over.";
        extraArguments = texts "More arguments for `litefs-py run`.";
      };
    };

  # With a path of the store, each upgrade of litefs-py would change these units, and so restart the application.
  program = "/run/current-system/sw/bin/litefs-py";
  dataOf = app: "${cfg.settings.mount.path}/${app.directory}";
  # The guard keeps this file fresh while the machine has the grant (src/guard/unit.rs). Its own drop-in has the same
  # condition, but that is not there before the first guard has started.
  condition = app: [ "+${program} run-permit /run/litefs-py-permits/${app.service}.service" ];

  commandOf =
    name: app:
    let
      flags = {
        inherit (app)
          listen
          to
          address
          health
          prefer
          ;
        app-version = app.version;
        data = dataOf app;
        unit = "${app.service}.service";
      };
      given = lib.filterAttrs (_: value: value != null) flags;
    in
    [
      program
      "run"
      name
    ]
    ++ lib.mapAttrsToList (flag: value: "--${flag}=${value}") given
    ++ app.extraArguments;

  guard = name: app: {
    description = "The guard of ${name}";
    requires = [ "litefs-py.target" ];
    after = [ "litefs-py.target" ];
    wantedBy = [ "litefs-py.target" ];
    environment.LITEFS_PY_CONFIG = cfg.configFile;
    script = "exec ${lib.escapeShellArgs (commandOf name app)}";
    # The guard has already done this, unless it was killed.
    postStop = ''
      systemctl stop --no-block ${lib.escapeShellArg app.service}.service
      systemctl kill --signal=KILL ${lib.escapeShellArg app.service}.service 2>/dev/null || true
    '';
    unitConfig.StartLimitIntervalSec = 0;
    serviceConfig = {
      Type = "notify";
      WatchdogSec = 10;
      KillMode = "mixed";
      Restart = "always";
      RestartSec = 1;
    };
  };

  prepare = name: app: {
    description = "The directory of ${name}";
    serviceConfig = {
      Type = "oneshot";
      ExecCondition = condition app;
    };
    script = ''
      data=${lib.escapeShellArg (dataOf app)} state=${lib.escapeShellArg app.stateDirectory}
      mkdir -p "$state"
      if [ -z "$(ls -A "$data")" ] && [ -n "$(find -H "$state" -type f -print -quit)" ]; then
        echo "$data is empty, but $state has files: run 'litefs-py app stop ${name}', copy them with" \
          "'cp -a $state/. $data', and run 'litefs-py app start ${name}'" >&2
        exit 1
      fi
      cd "$data"
      for directory in . ${lib.escapeShellArgs app.subdirectories}; do
        install -d -m 0750 -o ${toString app.uid} -g ${toString app.gid} -- "$directory"
      done
    '';
  };

  # What the service and its companions have in common.
  confined = name: app: {
    requires = [ "litefs-py-prepare-${name}.service" ];
    after = [ "litefs-py-prepare-${name}.service" ];
    environment.STATE_DIRECTORY = lib.mkDefault app.stateDirectory;
    serviceConfig = {
      ExecCondition = condition app;
      BindPaths = [ "${dataOf app}:${app.stateDirectory}" ];
      # Both would mount the local directory at the same place (systemd.exec(5)).
      StateDirectory = mkForce "";
      DynamicUser = mkForce false;
      User = lib.mkDefault app.user;
      Group = lib.mkDefault app.group;
    };
  };

  servicesOf =
    name: app:
    lib.mkMerge [
      (lib.genAttrs ([ app.service ] ++ app.companions) (_: confined name app))
      {
        ${app.service}.wantedBy = mkForce [ ];
        "litefs-py-app-${name}" = guard name app;
        "litefs-py-prepare-${name}" = prepare name app;
      }
    ];

  forEachApp = make: lib.mkMerge (lib.mapAttrsToList make cfg.apps);
  allServices = lib.concatMap (app: [ app.service ] ++ app.companions) (lib.attrValues cfg.apps);
in
{
  options.services.litefs-py.apps = option (types.attrsOf (types.submodule app)) { } ''
    Services that run on one machine at a time, and fail over by themselves (docs/applications.md).
  '';

  config = lib.mkIf (cfg.enable && cfg.apps != { }) {
    assertions = [
      {
        assertion = cfg.engine == "embedded" && cfg.settings.mount.files != false;
        message = "services.litefs-py.apps needs the embedded engine and `settings.mount.files`.";
      }
      {
        assertion = !lib.any (lib.hasSuffix ".service") allServices;
        message = "services.litefs-py.apps has names of services without `.service`.";
      }
      {
        assertion = lib.intersectLists allServices cfg.applications == [ ];
        message = "services.litefs-py: a service in `apps` is started by its guard, so remove it from `applications`.";
      }
    ];
    systemd.services = forEachApp servicesOf;
    users.users = forEachApp (
      _: app: {
        ${app.user} = {
          uid = mkForce app.uid;
          group = lib.mkOverride 900 app.group;
          isSystemUser = lib.mkDefault true;
        };
      }
    );
    users.groups = forEachApp (_: app: { ${app.group}.gid = mkForce app.gid; });
  };
}
