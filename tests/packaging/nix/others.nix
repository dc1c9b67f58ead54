# Stand-ins for the options of sops-nix, Colmena and disko that the manual uses, because the flake has only nixpkgs.
{ config, lib, ... }:

let
  inherit (lib) mkOption types;
  option = type: default: mkOption { inherit type default; };
  named = module: option (types.attrsOf (types.submodule module)) { };
in
{
  # modules/sops/default.nix of sops-nix.
  options.sops.secrets = named (
    { name, ... }:
    {
      options = {
        sopsFile = mkOption { type = types.path; };
        format = option types.str "yaml";
        restartUnits = option (types.listOf types.str) [ ];
        path = option types.str "/run/secrets/${name}";
      };
    }
  );

  # src/nix/hive/options.nix of Colmena.
  options.deployment.keys = named (
    { name, config, ... }:
    {
      options = {
        keyFile = mkOption { type = types.path; };
        destDir = option types.path "/run/keys";
        path = option types.path "${config.destDir}/${name}";
      };
    }
  );

  # module.nix of disko. Any disk stands for an encrypted root and a boot partition at /efi.
  options.disko = {
    enableConfig = option types.bool true;
    devices.disk = option types.attrs { };
  };
  config.fileSystems = lib.mkIf (config.disko.devices.disk != { }) {
    "/" = {
      device = "/dev/mapper/root";
      fsType = "xfs";
    };
    "/efi" = {
      device = "/dev/disk/by-partlabel/ESP";
      fsType = "vfat";
    };
  };
}
