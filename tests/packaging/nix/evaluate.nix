# The module by nixpkgs's `lib` alone, over options that stand for those of NixOS which it uses.
#   nix-instantiate --eval --strict --json --arg nixpkgs PATH --arg module FILE evaluate.nix
{
  nixpkgs,
  module,
  cross ? false,
  entry ? ../../../nixos/module.nix,
}:

let
  lib = import (nixpkgs + "/lib");
  inherit (lib) mkOption types;
  anything = mkOption {
    type = types.attrsOf types.anything;
    default = { };
  };
  list = mkOption {
    type = types.listOf types.anything;
    default = [ ];
  };
  # As in NixOS, the lists of several definitions are joined.
  unitOption = types.oneOf [
    (types.attrsOf unitOption)
    (types.listOf types.anything)
    types.anything
  ];
  yaml =
    let
      value =
        types.nullOr (
          types.oneOf [
            types.bool
            types.int
            types.float
            types.str
            types.path
            (types.attrsOf value)
            (types.listOf value)
          ]
        )
        // {
          description = "YAML value";
        };
    in
    value;
  package = {
    type = "derivation";
    name = "litefs-py";
    outPath = "/nix/store/litefs-py";
    meta.mainProgram = "litefs-py";
  };
  pkgs = {
    litefs-py = package;
    # It stands for nixos/pinned-litefs.nix.
    callPackage =
      _: _:
      package
      // {
        name = "litefs";
        version = "0.5.14";
        outPath = "/nix/store/unpatched-litefs";
        overrideAttrs = change: package // change { } // { outPath = "/nix/store/litefs"; };
      };
    fuse3 = package // {
      name = "fuse3";
      outPath = "/nix/store/fuse3";
    };
    formats.yaml = _: {
      type = yaml;
      generate = _: value: value;
    };
    runCommand = name: environment: script: {
      inherit name script;
      inherit (environment) source checked;
      outPath = "/nix/store/${name}";
    };
    nftables = "/nix/store/nftables";
    sqlite = "/nix/store/sqlite";
    writeTextDir = path: text: { inherit path text; };
    stdenv = {
      buildPlatform.canExecute = _: !cross;
      hostPlatform = { };
    };
    # Of the machine that builds.
    buildPackages.litefs-py = package // {
      outPath = "/nix/store/builders-litefs-py";
    };
  };
  system = lib.evalModules {
    modules = [
      entry
      module
      {
        config._module.args.pkgs = pkgs;
        options = {
          assertions = list;
          warnings = list;
          boot.kernelModules = list;
          boot.kernelParams = list;
          environment.etc = anything;
          environment.pathsToLink = list;
          environment.systemPackages = list;
          environment.sessionVariables = anything;
          fileSystems = anything;
          networking.firewall.allowedTCPPorts = list;
          programs.fuse.enable = mkOption { type = types.bool; };
          networking.hostName = mkOption { type = types.str; };
          systemd.mounts = list;
          systemd.packages = list;
          systemd.paths = anything;
          systemd.services = anything // {
            type = types.attrsOf unitOption;
          };
          systemd.tmpfiles.rules = list;
          system = anything;
          virtualisation = anything;
          users.groups = anything;
          users.users = anything;
        };
      }
    ];
  };
  inherit (system) config;
  own = config.systemd.services.litefs-py or { };
in
{
  # For docs/reference/nix-options.md.
  options =
    map
      (option: {
        inherit (option) name description type;
        default = option.default.text or null;
        example = option.example.text or null;
      })
      (
        lib.filter (option: option.visible && !option.internal) (
          lib.optionAttrSetToDocList system.options.services
        )
      );
  failed = map (each: each.message) (lib.filter (each: !each.assertion) config.assertions);
  inherit (config) warnings;
  inherit (config.boot) kernelParams;
  inherit (config.users) users groups;
  inherit (config.environment) sessionVariables;
  inherit (config.systemd) paths;
  link = config.environment.etc.litefs-py.source or null;
  folders = config.systemd.tmpfiles.rules;
  dropIns = lib.filter (each: each ? text) config.systemd.packages;
  ports = config.networking.firewall.allowedTCPPorts;
  services = lib.mapAttrs (_: unit: removeAttrs unit [ "restartTriggers" ]) config.systemd.services;
  configuration =
    if config.environment.etc ? "litefs-py/config.yml" then
      config.environment.etc."litefs-py/config.yml".source.source
    else
      null;
  # Files that are made, and checked, when the system is built.
  made = map (file: {
    inherit (file)
      name
      script
      source
      checked
      ;
  }) (own.restartTriggers or [ ]);
}
