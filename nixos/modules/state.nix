# The node's directories have to survive a boot, and their disks are mounted before anything uses them.
{ config, lib, ... }:

let
  inherit (lib) mkIf;
  cfg = config.services.litefs-py;
  isInMemory = import ./is-in-memory.nix config;
  mountsFor = import ./mounts-for.nix;

  directory = dirOf cfg.configFile;
  directories = [
    directory
    cfg.settings.data_dir
  ];
  hasSeed = cfg.seedFile != null;
  hasFixedEtc =
    (config.system.etc.overlay.enable or false) && !(config.system.etc.overlay.mutable or true);

  # The settings of a seed name its keys and its receivers' URLs in this directory (src/seed/seed.rs).
  usualDirectory = "/etc/litefs-py";
  isElsewhere = !lib.hasPrefix "${usualDirectory}/" cfg.configFile;
in
{
  config = mkIf cfg.enable (
    lib.mkMerge [
      {
        assertions = [
          {
            assertion = !isInMemory cfg.settings.data_dir;
            message = "services.litefs-py: ${cfg.settings.data_dir} is in memory, so the node's data is lost with each boot: mount a file system there that stays, or set `settings.data_dir`.";
          }
        ];
        systemd.services = {
          litefs-py.unitConfig = mountsFor (directories ++ [ (dirOf cfg.settings.mount.path) ]);
          litefs-py-upgrade.unitConfig = mountsFor directories;
          litefs-py-join = mkIf (cfg.join != null) {
            unitConfig = mountsFor (directories ++ [ (toString cfg.join.tokenFile) ]);
          };
          litefs-py-seed = mkIf hasSeed {
            unitConfig = mountsFor (directories ++ [ (toString cfg.seedFile) ]);
          };
        };
      }

      (mkIf (!cfg.declarative) {
        assertions = [
          {
            assertion = !(hasFixedEtc && lib.hasPrefix "/etc/" cfg.configFile);
            message = "services.litefs-py: /etc of this system cannot be written, and the node's identity would be in ${cfg.configFile}: name another configFile, or use `declarative`.";
          }
          {
            assertion = !isInMemory directory;
            message = "services.litefs-py: ${directory} is in memory, so the node's identity is lost with each boot: name a configFile on a file system that stays.";
          }
        ];
      })

      # The usual directory becomes a link, so those files lie beside `configFile`. A directory that exists is left as it
      # is, because it may hold them already.
      (mkIf (!cfg.declarative && isElsewhere) {
        systemd.tmpfiles.rules = mkIf (!hasFixedEtc) [ "L ${usualDirectory} - - - - ${directory}" ];
        environment.etc.litefs-py = mkIf hasFixedEtc { source = directory; };
        systemd.services.litefs-py-seed = mkIf (hasSeed && isInMemory usualDirectory) {
          preStart = ''
            directory=${lib.escapeShellArg directory}
            if ! [ ${usualDirectory} -ef "$directory" ]; then
              echo "${usualDirectory} is in memory, so the seed's keys would be lost with the next boot:" \
                "move its files to $directory, and replace it by a link to that" >&2
              exit 1
            fi
          '';
        };
      })
    ]
  );
}
