# `settings` becomes a file in the store: the whole configuration, or the overrides of the machine's own.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:

let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.litefs-py;
  format = pkgs.formats.yaml { };

  # Null values are left out, so the daemon uses its default or reports the missing setting.
  withoutNull =
    value:
    if lib.isList value then
      map withoutNull value
    else if lib.isAttrs value && !lib.isDerivation value then
      lib.mapAttrs (_: withoutNull) (lib.filterAttrs (_: each: each != null) value)
    else
      value;
  # Only the settings that were set explicitly, without the defaults of the options.
  given = withoutNull (
    (lib.mergeDefinitions [
      "services"
      "litefs-py"
      "settings"
    ] format.type options.services.litefs-py.settings.definitionsWithLocations).mergedValue
  );
  # `given` has the definitions as they were written. Nix checks the type of an option only when its value is used.
  typed = {
    inherit (cfg.settings)
      backup
      heartbeat
      notify
      webhooks
      ;
    inherit (cfg.settings.mount) exec files;
  };
  hasOverrides = !cfg.declarative && builtins.deepSeq typed (given != { });

  # What `litefs-py init` and `join` write for a machine.
  identity = {
    cluster = "checked";
    bootstrap = true;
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
  };
  identityKeys = lib.attrNames identity;

  # A program that can run on the machine that builds the system.
  checker =
    if pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform then
      cfg.package
    else
      pkgs.buildPackages.litefs-py or (pkgs.buildPackages.callPackage ../package.nix { });
  # Checked when the system is built, not when it is switched to.
  checked =
    name: settings: rest:
    pkgs.runCommand name
      {
        source = format.generate name settings;
        checked = format.generate name (rest // settings);
      }
      ''
        ${lib.getExe checker} config check --text-only $checked
        cp $source $out
      '';
  configuration = checked "litefs-py.yml" (withoutNull cfg.settings) { };
  overrides = checked "litefs-py-settings.yml" given identity;

  # Where the program looks for the overrides of a file (`load_config` in src/cli/config_file.rs).
  overridesOf =
    file:
    "${lib.head (lib.defaultTo [ file ] (builtins.match "(.*/[^/]+)[.][^./]*" file))}.override.yml";
  usualFile = options.services.litefs-py.configFile.default;
  # For programs that would look in /etc/litefs-py.
  elsewhere = lib.optionalAttrs (cfg.configFile != usualFile) { LITEFS_PY_CONFIG = cfg.configFile; };
in
{
  options.services.litefs-py = {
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
        again, so if `/etc` is read-only or does not survive a boot, name a directory that does. `/etc/litefs-py` then
        becomes a link to it, unless that exists.
      '';
    };

    settings = mkOption {
      type = import ./settings.nix {
        inherit lib format;
        inherit (config.networking) hostName;
      };
      default = { };
      description = ''
        The configuration (docs/reference/configuration.md). With `declarative` it is the whole file. Otherwise it overrides
        the machine's own file, and cannot have `cluster`, `node`, `members` and `bootstrap`.
      '';
    };

    givenSettings = mkOption {
      type = types.raw;
      default = given;
      internal = true;
      readOnly = true;
      description = "The settings that were set explicitly.";
    };
  };

  config = mkIf cfg.enable (
    lib.mkMerge [
      (mkIf cfg.declarative {
        services.litefs-py.settings.engine = lib.mkDefault cfg.engine;
        environment.etc."litefs-py/config.yml".source = configuration;
        systemd.tmpfiles.rules = [ "r ${overridesOf usualFile}" ];
        systemd.services.litefs-py.restartTriggers = [ configuration ];
      })

      (mkIf (!cfg.declarative) {
        assertions = [
          {
            assertion = !lib.any (key: given ? ${key}) identityKeys;
            message = "services.litefs-py.settings: ${lib.concatStringsSep ", " identityKeys} are given to a machine by `litefs-py init` or `join`; with `declarative` alone they stand here.";
          }
        ];

        services.litefs-py.settings.engine = mkIf (cfg.engine == "litefs") (lib.mkDefault cfg.engine);
        # The link is not in `environment.etc`, because the directory may be mounted after that is set up.
        systemd.tmpfiles.rules = [
          # The group uses the command line. Only root reads the keys.
          "d ${dirOf cfg.configFile} 0750 root litefs-py -"
          (
            if hasOverrides then
              "L+ ${overridesOf cfg.configFile} - - - - ${overrides}"
            else
              "r ${overridesOf cfg.configFile}"
          )
        ];
        environment.sessionVariables = elsewhere;
        systemd.services = {
          litefs-py.restartTriggers = lib.optional hasOverrides overrides;
          litefs-py.environment = elsewhere;
          litefs-py-upgrade.environment = elsewhere;
          litefs-py-join = mkIf (cfg.join != null) { environment = elsewhere; };
          litefs-py-seed = mkIf (cfg.seedFile != null) { environment = elsewhere; };
        };
      })
    ]
  );
}
