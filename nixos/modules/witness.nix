# `services.litefs-py.witness`. It needs none of the node's options, and its unit comes from the package.
{ config, lib, ... }:

let
  inherit (config.services.litefs-py) package witness;
  # Its unit has a dynamic user, whose StateDirectory is here (systemd.exec(5)).
  directory = "/var/lib/private/litefs-py-witness";
in
{
  options.services.litefs-py.witness = {
    enable = lib.mkEnableOption "a witness for a cluster of two other machines (docs/install/witness.md)";

    port = lib.mkOption {
      type = lib.types.port;
      default = 4322;
      description = "The port on which the witness listens, on all addresses.";
    };

    openFirewall = lib.mkOption {
      type = lib.types.bool;
      default = false;
      description = "Whether to open the witness's port.";
    };
  };

  config = lib.mkIf witness.enable {
    assertions = [
      {
        assertion = !import ./is-in-memory.nix config directory;
        message = "services.litefs-py.witness: ${directory} is in memory, so the witness's vote is lost with each boot: mount a file system there that stays.";
      }
    ];
    environment.systemPackages = [ package ];
    networking.firewall.allowedTCPPorts = lib.mkIf witness.openFirewall [ witness.port ];
    systemd.packages = lib.mkIf (!config.services.litefs-py.enable) [ package ];
    systemd.services.litefs-py-witness = {
      wantedBy = [ "multi-user.target" ];
      environment.LITEFS_PY_WITNESS_LISTEN = ":${toString witness.port}";
    };
  };
}
