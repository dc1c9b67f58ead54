# Services that get the native library.
{
  config,
  lib,
  pkgs,
  ...
}:

let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.litefs-py;
  isNative = pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform;
in
{
  options.services.litefs-py = {
    native.services = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "myapp" ];
      description = ''
        Services that get the native library by `LD_PRELOAD` (docs/applications/every-machine.md), without `.service`.
      '';
    };

    native.writes = mkOption {
      type = types.bool;
      default = true;
      description = "Whether the library also speeds up the writes of those services.";
    };
  };

  config = mkIf (cfg.enable && cfg.native.services != [ ]) {
    assertions = [
      {
        assertion = !lib.any (lib.hasSuffix ".service") cfg.native.services;
        message = "services.litefs-py.native.services has names of services without `.service`.";
      }
    ];
    warnings = lib.optional (!isNative) ''
      services.litefs-py.native.services: a package that is built on another kind of machine has no native library.
    '';
    environment.pathsToLink = [ "/lib/litefs-py" ];
    systemd.services = lib.genAttrs cfg.native.services (_: {
      # With a path of the store, each upgrade of litefs-py would change these units, and restart them.
      environment.LD_PRELOAD = "/run/current-system/sw/lib/litefs-py/native.so";
      environment.LITEFS_PY_NATIVE = mkIf (!cfg.native.writes) "reads";
    });
  };
}
