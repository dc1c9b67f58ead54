# The container image by Nix. images/packaging/container.json describes it, and also the one that `make oci` makes.
{
  cacert,
  callPackage,
  dockerTools,
  fuse3,
  lib,
  linkFarm,
  pkgsStatic,
}:

let
  described = builtins.fromJSON (builtins.readFile ./packaging/container.json);
  inherit (pkgsStatic) litefs-py;
  litefs = callPackage ../nixos/litefs.nix { };
  engine = linkFarm "litefs-py-engine" {
    "usr/bin/litefs" = "${litefs}/litefs";
    "usr/bin/fusermount3" = lib.getExe' fuse3 "fusermount3";
    "usr/share/doc/litefs-py/litefs-py-licenses.txt" =
      "${litefs-py}/share/doc/litefs-py/litefs-py-licenses.txt";
    "usr/share/doc/litefs-py/LiteFS-licenses" = "${litefs}/licenses";
  };

  lines = builtins.concatStringsSep "\n";
  each = line: set: lines (builtins.attrValues (builtins.mapAttrs line set));
  folder = path: mode: "install -d -m ${mode} ${path}";
  file = path: text: "printf %s '${text}' >${path}";
  version."org.opencontainers.image.version" = litefs-py.version;
in
dockerTools.buildLayeredImage {
  name = "litefs-py";
  tag = litefs-py.version;
  contents = [
    litefs-py
    engine
  ];
  extraCommands = ''
    ${each folder described.folders}
    ${each file described.files}
    ln -s ${litefs-py}/bin/litefs-py ${described.program}
    ln -s ${cacert}/etc/ssl/certs/ca-bundle.crt ${described.certificates}
  '';
  config = described.config // {
    Labels = described.config.Labels // version;
  };
}
