# images/container.nix without nixpkgs: what it asks of dockerTools.
#   nix-instantiate --eval --strict --json --argstr version VERSION container.nix
{ version }:

import ../../../images/container.nix {
  cacert = "/nix/store/cacert";
  # Only `contents` uses these.
  callPackage = null;
  fuse3 = null;
  lib = null;
  linkFarm = null;
  dockerTools.buildLayeredImage = image: removeAttrs image [ "contents" ];
  pkgsStatic.litefs-py = {
    inherit version;
    outPath = "/nix/store/litefs-py";
  };
}
