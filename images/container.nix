# The container image by Nix. images/packaging/container.json describes it, and also the one that `make oci` makes.
{
  cacert,
  dockerTools,
  pkgsStatic,
}:

let
  described = builtins.fromJSON (builtins.readFile ./packaging/container.json);
  inherit (pkgsStatic) litefs-py;

  lines = builtins.concatStringsSep "\n";
  each = line: set: lines (builtins.attrValues (builtins.mapAttrs line set));
  folder = path: mode: "install -d -m ${mode} ${path}";
  file = path: text: "printf %s '${text}' >${path}";
  version."org.opencontainers.image.version" = litefs-py.version;
in
dockerTools.buildLayeredImage {
  name = "litefs-py";
  tag = litefs-py.version;
  contents = [ litefs-py ];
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
