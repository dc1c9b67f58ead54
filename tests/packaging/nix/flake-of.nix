# The outputs of the flake at `path` with these inputs, without Nix's own support for flakes.
path: inputs:

let
  self = {
    outPath = path;
    lastModified = 1;
    lastModifiedDate = "19700101000001";
    shortRev = "0000000";
    rev = "0000000000000000000000000000000000000000";
    narHash = "";
  }
  // outputs
  // {
    inherit outputs;
  };
  outputs = (import (path + "/flake.nix")).outputs (inputs // { inherit self; });
in
self
