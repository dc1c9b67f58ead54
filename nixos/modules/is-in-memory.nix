# Whether a system keeps a path in memory, and so loses it with each boot. Modules that keep some directories of a wiped
# root, such as impermanence, mount them by `fileSystems` or by `systemd.mounts`.
config: path:

let
  mount = where: type: { inherit where type; };
  mounts = [
    (mount "/run" "tmpfs")
    (mount "/dev" "tmpfs")
  ]
  ++ map (
    name: mount (config.fileSystems.${name}.mountPoint or name) config.fileSystems.${name}.fsType
  ) (builtins.attrNames config.fileSystems)
  ++ config.systemd.mounts;

  length = builtins.stringLength;
  holdsPath =
    { where, ... }: where == "/" || builtins.substring 0 (length where + 1) "${path}/" == "${where}/";
  deeper =
    one: other: if holdsPath other && length other.where > length one.where then other else one;
in
builtins.elem (builtins.foldl' deeper (mount "" "") mounts).type [
  "tmpfs"
  "ramfs"
]
