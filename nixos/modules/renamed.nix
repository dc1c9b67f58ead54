# Options of earlier releases, which now stand for entries of `apps`.
{ config, lib, ... }:

{
  imports = [
    (lib.mkAliasOptionModule
      [ "services" "litefs-py" "users" ]
      [ "services" "litefs-py" "applications" ]
    )
  ];

  options.services.litefs-py.applications = lib.mkOption {
    type = lib.types.listOf lib.types.str;
    default = [ ];
    description = "The former way to set `apps.<name>.everyMachine` for these services.";
  };

  # An entry under the service's own name would merge with one that is meant to run on one machine only.
  config.services.litefs-py.apps = lib.listToAttrs (
    map (
      service:
      lib.nameValuePair "applications/${service}" {
        inherit service;
        everyMachine = true;
      }
    ) config.services.litefs-py.applications
  );
}
