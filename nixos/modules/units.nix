# What apps.nix reads from the definitions of services (systemd.exec(5)). A service is named without `.service`.
{ config, lib }:

let
  inherit (config.systemd) services;
  settingsOf = service: services.${service}.serviceConfig or { };

  # The paths of a setting such as `-/srv/a:/a:rbind "/srv/b c"`. The setting may also be a list.
  pathsIn =
    setting: service:
    let
      text = toString ((settingsOf service).${setting} or "");
      words = lib.filter lib.isList (builtins.split ''"([^"]*)"|([^ ]+)'' text);
      pathOf = word: lib.head (builtins.match "[-+!]*([^:]*).*" (lib.findFirst lib.isString "" word));
    in
    map (word: lib.removeSuffix "/" (pathOf word)) words;

  isWithin = outer: path: lib.hasPrefix "${outer}/" "${path}/";
  ofTheMachine = [
    "/dev"
    "/proc"
    "/sys"
    "/run"
    "/var/run"
    "/tmp"
    "/var/tmp"
    "/var/log"
    "/var/cache"
    "/etc/localtime"
    "/etc/timezone"
  ];
in
rec {
  overlaps = a: b: isWithin a b || isWithin b a;
  # The outermost of these paths that are not within any of the others.
  outside =
    others: paths:
    lib.filter (path: !lib.any (outer: isWithin outer path) (others ++ lib.remove path paths)) (
      lib.unique paths
    );

  userOf = service: toString ((settingsOf service).User or "");
  # The user and the group, for tmpfiles.d(5).
  ownerOf = service: "${(settingsOf service).User or "-"} ${(settingsOf service).Group or "-"}";
  isDynamic =
    service:
    lib.elem ((settingsOf service).DynamicUser or false) [
      true
      "true"
      "yes"
    ];
  hasOwnRoot = service: pathsIn "RootDirectory" service ++ pathsIn "RootImage" service != [ ];

  stateOf = service: map (path: "/var/lib/${path}") (pathsIn "StateDirectory" service);
  userHomeOf = service: config.users.users.${userOf service}.home or "";
  # A working directory elsewhere may be that of the program.
  isOwn =
    service: path:
    lib.hasPrefix "/var/lib/" path || (path == userHomeOf service && !isWithin "/home" path);

  # The directories in which the service may keep data.
  directoriesOf =
    service:
    outside ofTheMachine (
      stateOf service
      ++ lib.filter (isOwn service) (pathsIn "WorkingDirectory" service)
      ++ pathsIn "ReadWritePaths" service
      ++ pathsIn "BindPaths" service
    );

  # The one that holds its state. The usual one comes first, because that is what an existing directory on the mount holds.
  homeOf =
    service:
    let
      usual = "/var/lib/${service}";
      named = directoriesOf service;
    in
    lib.head (
      lib.optional (lib.any (isWithin usual) named) usual
      ++ lib.intersectLists named (stateOf service ++ [ (userHomeOf service) ])
      ++ lib.filter (isOwn service) named
      ++ [ usual ]
    );

  # The state directory of a dynamic user is only a link.
  realPath =
    all: path:
    if lib.any (overlaps path) (lib.concatMap stateOf (lib.filter isDynamic all)) then
      "/var/lib/private/${lib.removePrefix "/var/lib/" path}"
    else
      path;

  # The services that belong to an application without being listed.
  relativesOf =
    name: main:
    let
      # The definition of a guard depends on this list.
      isNamed = other: lib.hasInfix "-${name}-" "-${other}-" && !lib.hasPrefix "litefs-py" other;
      hasItsUser =
        other:
        userOf other == userOf main
        && !lib.elem (userOf main) [
          ""
          "root"
        ];
      belongs = other: services.${other}.enable or true && (hasItsUser other || other == "redis-${name}");
    in
    lib.filter (other: isNamed other && belongs other) (lib.attrNames services);

  # The timers, sockets and path units that start a service.
  triggersOf =
    service:
    lib.concatMap
      (
        kind:
        let
          unit = config.systemd."${kind}s".${service} or { };
        in
        lib.optional (unit.enable or true && unit.wantedBy or [ ] != [ ]) "${service}.${kind}"
      )
      [
        "timer"
        "socket"
        "path"
      ];

  # Whether a service starts by itself where all of these run. Any other one is started only by hand.
  startsWith =
    all: service:
    let
      links = kinds: name: lib.concatMap (kind: services.${name}.${kind} or [ ]) kinds;
      starters = map (name: "${name}.service") all ++ [
        "multi-user.target"
        "default.target"
      ];
      wanted = lib.concatMap (links [
        "wants"
        "requires"
        "bindsTo"
      ]) all;
    in
    triggersOf service != [ ]
    || lib.elem "${service}.service" wanted
    || lib.intersectLists starters (links [ "wantedBy" "requiredBy" ] service) != [ ];
}
