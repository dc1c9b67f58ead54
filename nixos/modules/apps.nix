# `services.litefs-py.apps`: an existing service runs on one machine at a time, or on every machine.
#
# The names of a service's companions come from `systemd.services`, so they cannot define anything there. They get
# drop-ins from `systemd.packages` instead.
{
  config,
  lib,
  pkgs,
  ...
}:

let
  inherit (lib) mkOption optional types;
  cfg = config.services.litefs-py;
  read = import ./units.nix { inherit config lib; };
  isInMemory = import ./is-in-memory.nix config;
  mountsFor = import ./mounts-for.nix;

  option =
    type: default: description:
    mkOption { inherit type default description; };
  optionalText = option (types.nullOr types.str) null;
  texts = option (types.listOf types.str) [ ];
  addresses = option (types.nullOr (types.either types.str (types.listOf types.str))) null;
  number = option (types.nullOr types.ints.unsigned);

  # Paperless has no service of its own name.
  serviceOf =
    name:
    if name == "paperless" && config.services.paperless.enable or false then "paperless-web" else name;

  app =
    {
      name,
      config,
      options,
      ...
    }:
    let
      text =
        default: shown: description:
        option types.str default description // { defaultText = lib.literalExpression shown; };
      ofTheGuard = removeAttrs options [
        "_module"
        "everyMachine"
        "service"
        "stated"
      ];
      stated = lib.attrNames (lib.filterAttrs (_: each: each.highestPrio < 1500) ofTheGuard);
    in
    {
      options = {
        service = text (serviceOf name) "name" ''
          The service to run, without `.service`. For `paperless`, the default is `paperless-web`.
        '';
        everyMachine = option types.bool false ''
          Whether it runs on every machine at once. With any other option than `service`, such as `health`, a guard runs it
          there. Otherwise it only starts when the mount is there, and stops before that goes.
        '';
        directory = text name "name" "Its directory, relative to the mount.";
        stateDirectory = text (read.homeOf config.service) ''"/var/lib/''${service}"'' ''
          Where the service expects its files. The directory on the mount is bound over it. If the service names another
          directory as its own, that one is the default.
        '';
        stated = option (types.listOf types.str) stated "The guard's options that are set." // {
          internal = true;
        };
        replicate = texts "Further directories to keep on the mount.";
        local = texts "Directories that the service can write, and that stay on each machine.";
        uid = number null ''
          A fixed number for `user`, the same on all machines. Without one, the files get the service's user as their
          owner whenever it starts on a machine where that user has another number.
        '';
        gid = number config.uid "The number of `group`, if `uid` is set." // {
          defaultText = lib.literalExpression "uid";
        };
        user = text config.service "service" ''
          The user that gets `uid`. A service that names no user then runs as this one.
        '';
        group = text config.user "user" "That user's group.";
        subdirectories = texts ''
          Directories to make in `stateDirectory` before each start, with parents listed first. The service's own tmpfiles
          rules are applied too.
        '';
        companions = texts ''
          Further services that use the same files, without `.service`. They run only on the machine that runs the
          application. Services that have the application's name in theirs and the same user need not be listed, nor does
          `redis-<name>`.
        '';
        listen = addresses "Where each machine accepts clients, such as `:3000`. A list names several.";
        to = addresses "Where the service listens, such as `127.0.0.1:3001`. A list has the order of `listen`.";
        openFirewall = option types.bool false "Whether to open the ports of `listen`.";
        proxyProtocol = option types.bool false ''
          Whether the service is told each client's address, with version 1 of the PROXY protocol.
        '';
        address = optionalText "A floating address, such as `192.168.1.50/24`.";
        interface = optionalText "The interface for `address`. By default, it is the one in that network.";
        health = optionalText "A URL that answers while the service is healthy.";
        healthCommand = optionalText ''
          A shell command that exits with 0 while the service is healthy. Name its programs by their full paths.
        '';
        healthInterval = optionalText "The pause between two health checks, such as `10s`.";
        healthTimeout = optionalText "How long a health check may take, such as `30s`.";
        healthFailures = number null "After how many failed health checks in a row the service moves.";
        keepRunning = option types.bool false ''
          Whether the service keeps running without a quorum, although it cannot write.
        '';
        writeBehind =
          option
            (types.nullOr (
              types.enum [
                "files"
                "all"
              ]
            ))
            null
            ''
              Which changes return before a quorum has them, and so can be lost with the machine
              (docs/applications/write-behind.md).
            '';
        lease = optionalText "How long it may run without an answer from the cluster, such as `4s`.";
        startTimeout = optionalText "How long it may take to become healthy, such as `2m`.";
        stopTimeout = optionalText "How long it may take to stop before it is killed, such as `10s`.";
        prefer = optionalText "The node that should run it whenever it can.";
        runsWith = texts "Applications that run on the same machine as this one, and start before it.";
        version = optionalText "Its version. A machine with an older one does not take over.";
        extraArguments = texts "More arguments for `litefs-py run`.";
      };
    };

  # With a path of the store, each upgrade of litefs-py would change these units, and so restart the application.
  system = "/run/current-system/sw";
  program = "${system}/bin/litefs-py";
  permits = "/run/litefs-py-permits";

  hasGuard = app: !app.everyMachine || app.stated != [ ];
  guarded = lib.filterAttrs (_: hasGuard) cfg.apps;
  unguarded = lib.filterAttrs (_: app: !hasGuard app) cfg.apps;
  servicesOf = set: lib.concatMap (app: [ app.service ] ++ app.companions) (lib.attrValues set);

  # The options of each guarded application, with what follows from its units. With `uid`, nothing but
  # `stateDirectory` is replicated unasked.
  apps = lib.mapAttrs (
    name: app:
    let
      relatives = lib.subtractLists (servicesOf cfg.apps) (read.relativesOf name app.service);
      services = lib.unique ([ app.service ] ++ app.companions ++ relatives);
      real = read.realPath services;
      named = map real (lib.concatMap read.directoriesOf services);
      home = real app.stateDirectory;
      decided = [
        home
        cfg.settings.mount.path
      ]
      ++ map real (app.replicate ++ app.local);
      state = read.outside decided (map real (lib.concatMap read.stateOf services));
      replicate = map real app.replicate ++ lib.optionals (app.uid == null) state;
    in
    app
    // {
      inherit
        name
        services
        home
        replicate
        ;
      local = map real app.local;
      isNamed = lib.any (read.overlaps home) named;
      undecided = read.outside (decided ++ replicate) named;
      triggers = lib.concatMap read.triggersOf services;
    }
  ) guarded;

  listOf = values: lib.remove null (lib.toList values);
  portsOf =
    app:
    map lib.toInt (
      lib.concatMap (address: listOf (builtins.match ".*:([0-9]+)" address)) (listOf app.listen)
    );

  commandOf =
    app:
    let
      started = lib.filter (read.startsWith app.services) (lib.tail app.services);
      flags = {
        inherit (app)
          listen
          to
          address
          interface
          health
          lease
          prefer
          replicate
          local
          ;
        "with" = app.runsWith;
        health-command = app.healthCommand;
        health-interval = app.healthInterval;
        health-timeout = app.healthTimeout;
        health-failures = app.healthFailures;
        write-behind = app.writeBehind;
        start-timeout = app.startTimeout;
        stop-timeout = app.stopTimeout;
        app-version = app.version;
        data = "${cfg.settings.mount.path}/${app.directory}";
        data-at = app.home;
        unit = map (service: "${service}.service") ([ app.service ] ++ started) ++ app.triggers;
      };
      given = flag: values: map (value: "--${flag}=${toString value}") (listOf values);
    in
    [
      program
      "run"
      app.name
    ]
    ++ lib.concatLists (lib.mapAttrsToList given flags)
    ++ optional app.everyMachine "--every-machine"
    ++ optional app.proxyProtocol "--proxy-protocol"
    ++ optional app.keepRunning "--keep-running"
    ++ app.extraArguments;

  guard = app: {
    description = "The guard of ${app.name}";
    requires = [ "litefs-py.target" ];
    after = [ "litefs-py.target" ];
    wantedBy = [ "litefs-py.target" ];
    environment.LITEFS_PY_CONFIG = cfg.configFile;
    # A service that once ran without DynamicUser has a directory where systemd needs its link (systemd.exec(5)).
    script =
      lib.optionalString (app.uid != null && app.home != app.stateDirectory) ''
        old=${lib.escapeShellArg app.stateDirectory} new=${lib.escapeShellArg app.home}
        if [ -d "$old" ] && [ ! -L "$old" ]; then
          (umask 077 && mkdir -p "$new")
          cp -aT "$old" "$new"
          rm -r "$old"
        fi
      ''
      + "exec ${lib.escapeShellArgs (commandOf app)}";
    # A disk that is mounted later would hide what the guard has mounted there.
    unitConfig = mountsFor ([ app.home ] ++ app.replicate ++ app.local) // {
      StartLimitIntervalSec = 0;
    };
    serviceConfig = {
      Type = "notify";
      ExecStopPost = "-${program} cleanup ${app.name}";
      WatchdogSec = 10;
      KillMode = "mixed";
      Restart = "always";
      RestartSec = 1;
      # The guard applies `stopTimeout` itself.
      TimeoutStopSec = "10min";
    };
  };

  # They take the place of the guard's own drop-ins (src/guard/systemd/unit.rs), which are not there at boot.
  dropInsOf =
    app:
    let
      permit = "${permits}/${app.service}.service";
      write =
        unit: lines:
        pkgs.writeTextDir "lib/systemd/system/${unit}.d/litefs-py.conf" (lib.concatLines lines);
      ofService =
        service:
        write "${service}.service" (
          [
            "[Unit]"
            "After=litefs-py.service"
            "[Service]"
            "ExecCondition=+${program} run-permit ${permit}"
            # If a switch left it stopped for long, the guard would start the old version again.
            "X-StopIfChanged=false"
          ]
          ++ optional (read.hasOwnRoot service) "BindReadOnlyPaths=-${permits} ${program}"
          # For a service that does not name the directory itself.
          ++ lib.optionals (app.uid != null && !app.isNamed) [
            ''ReadWritePaths="-${app.home}"''
            ''Environment="STATE_DIRECTORY=${app.home}"''
          ]
        );
      ofTrigger =
        unit:
        write unit [
          "[Unit]"
          "ConditionPathExists=${permit}"
        ];
    in
    map ofService app.services ++ map ofTrigger app.triggers;

  # The guard applies these after it has bound the directory.
  rulesOf =
    app:
    let
      owner =
        if app.uid == null then read.ownerOf app.service else "${toString app.uid} ${toString app.gid}";
      paths =
        optional (app.uid != null && !app.isNamed) app.home
        ++ map (directory: "${app.home}/${directory}") app.subdirectories;
    in
    map (path: ''d "${path}" 0750 ${owner} -'') paths;

  # What is wrong with an application. With `uid`, a mismatch that loses no data is only a warning.
  problemsOf =
    app:
    let
      missing = lib.filter (service: !config.systemd.services ? ${service}) app.services;
      user = read.userOf app.service;
      list = lib.concatStringsSep ", ";
      messages = map (why: "services.litefs-py.apps.${app.name}: ${why}.");
      losses =
        optional (!app.isNamed && !lib.elem "stateDirectory" app.stated) (
          "${app.service} does not say where it keeps its data; set `stateDirectory`"
        )
        ++ optional (app.undecided != [ ]) (
          "it can write to ${list app.undecided}; name each in `replicate` or in `local`"
        );
      mismatches =
        optional (!app.isNamed && read.stateOf app.service != [ ]) (
          "${app.service} keeps its data in ${list (read.stateOf app.service)}; remove `stateDirectory`"
        )
        ++ optional (lib.any (
          path: read.outside ([ app.home ] ++ app.replicate) [ path ] == [ ]
        ) app.local) ("a directory in `local` is inside a replicated one; move it elsewhere")
        ++ optional (app.uid != null && user != app.user) (
          "`uid` is for ${app.user}, but ${app.service} runs as ${user}; set `user`, or remove `uid`"
        )
        ++ optional (app.uid == null && app.subdirectories != [ ] && read.isDynamic app.service) (
          "a dynamic user cannot own `subdirectories`; add them to the service's StateDirectory"
        );
    in
    if missing != [ ] then
      {
        errors = messages [
          "there is no service ${list missing}; enable it, or correct `service` and `companions`"
        ];
        warnings = [ ];
      }
    else
      {
        errors = messages (lib.optionals (app.uid == null) mismatches ++ losses);
        warnings = messages (lib.optionals (app.uid != null) mismatches);
      };

  all = lib.attrValues apps;
  problems = map problemsOf all;
  withUid = make: lib.mkMerge (map make (lib.filter (app: app.uid != null) (lib.attrValues guarded)));
  allowsGuards = cfg.engine == "embedded";

  # These hold the installations and undo copies of added applications, Compose's overrides, and the projects of a seed.
  hasDocker = config.virtualisation.docker.enable or false;
  stateOfAdded = [
    "/var/lib/litefs-py-apps"
  ]
  ++ optional hasDocker "/var/lib/litefs-py-compose"
  ++ optional (hasDocker && cfg.seedFile != null) "/var/lib/litefs-py-seed";
in
{
  imports = [ ./native.nix ];

  options.services.litefs-py = {
    apps = option (types.attrsOf (types.submodule app)) { } ''
      Services that use the mount. By default, each runs on one machine at a time, and fails over (docs/install/nixos.md).
    '';
    addedApps.enable = option types.bool false ''
      Whether this machine runs the applications of `litefs-py app add`. They run as root, and root on any machine of the
      cluster can add one. `seedFile` turns this on, unless the engine or the mount rules applications out.
    '';
  };

  config = lib.mkIf cfg.enable (
    lib.mkMerge [
      {
        assertions = [
          {
            assertion = (guarded != { } || cfg.addedApps.enable) -> allowsGuards;
            message = "services.litefs-py: an application needs the embedded engine.";
          }
          {
            assertion = !lib.any (lib.hasSuffix ".service") (servicesOf cfg.apps);
            message = "services.litefs-py.apps has names of services without `.service`.";
          }
          {
            assertion = lib.intersectLists (servicesOf guarded) (servicesOf unguarded) == [ ];
            message = "services.litefs-py: only its guard may start a service, so remove it from the `apps` with `everyMachine`.";
          }
        ]
        ++ map (app: {
          assertion = app.openFirewall -> portsOf app != [ ];
          message = "services.litefs-py.apps.${app.name}: `openFirewall` opens the ports of `listen`, which names none; set `listen` and `to`, or open the service's own port.";
        }) all
        ++ map (message: {
          assertion = false;
          inherit message;
        }) (lib.concatMap (each: each.errors) problems);
        warnings = lib.concatMap (each: each.warnings) problems;

        systemd.services = lib.mapAttrs' (
          name: _: lib.nameValuePair "litefs-py-app-${name}" (guard apps.${name})
        ) guarded;
        networking.firewall.allowedTCPPorts = lib.concatMap portsOf (
          lib.filter (app: app.openFirewall) all
        );
        systemd.packages = lib.concatMap dropInsOf all;
        systemd.tmpfiles.rules = lib.concatMap rulesOf all;
      }

      {
        systemd.services = lib.genAttrs (servicesOf unguarded) (_: {
          requires = [ "litefs-py.target" ];
          after = [ "litefs-py.target" ];
          wantedBy = [ "litefs-py.target" ];
        });
        services.litefs-py.addedApps.enable = lib.mkIf (cfg.seedFile != null) (lib.mkDefault allowsGuards);
      }

      {
        systemd.services = withUid (
          app:
          lib.genAttrs ([ app.service ] ++ app.companions) (_: {
            serviceConfig.User = lib.mkDefault app.user;
            serviceConfig.Group = lib.mkDefault app.group;
          })
        );
        users.users = withUid (app: {
          ${app.user} = {
            uid = lib.mkForce app.uid;
            group = lib.mkOverride 900 app.group;
            isSystemUser = lib.mkDefault true;
          };
        });
        users.groups = withUid (app: {
          ${app.group}.gid = lib.mkForce app.gid;
        });
      }

      (lib.mkIf cfg.addedApps.enable {
        assertions = map (directory: {
          assertion = !isInMemory directory;
          message = "services.litefs-py: ${directory} is in memory, so what added applications keep there is lost with each boot: mount a file system there that stays, or set `addedApps.enable = false`.";
        }) stateOfAdded;
        # The unit comes from the package. Its guards get the same PATH, which has tar, and Docker if that is enabled.
        systemd.services.litefs-py-apps = {
          wantedBy = [ "litefs-py.target" ];
          path = [
            system
            pkgs.nftables
          ];
          environment.LITEFS_PY_CONFIG = cfg.configFile;
          stopIfChanged = false;
          unitConfig = mountsFor stateOfAdded;
        };
        systemd.services.litefs-py-seed = lib.mkIf (cfg.seedFile != null) {
          unitConfig = mountsFor stateOfAdded;
        };
        systemd.services.litefs-py-covers.unitConfig = mountsFor stateOfAdded;
        # Its work is done once, at boot.
        systemd.services.litefs-py-covers.restartIfChanged = false;
      })
    ]
  );
}
