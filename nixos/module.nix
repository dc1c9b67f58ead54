# `services.litefs-py`. docs/internals/nix.md describes its parts.
{
  imports = [
    ./modules/node.nix
    ./modules/apps.nix
    ./modules/witness.nix
  ];
}
