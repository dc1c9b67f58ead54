# The ISO: NixOS's minimal installation medium, with the complete appliance and its installer. It needs no network.
# `appliance` is the system to install.
{ appliance }:
{
  config,
  pkgs,
  modulesPath,
  ...
}:
let
  nix = config.nix.package;
  install = pkgs.writeShellApplication {
    name = "litefs-py-install";
    runtimeInputs = [
      pkgs.dosfstools
      pkgs.e2fsprogs
      pkgs.gawk
      pkgs.gnused
      pkgs.util-linux
      nix
      config.system.build.nixos-install
    ];
    text = ''
      export SYSTEM=${appliance}
    ''
    + builtins.readFile ./install;
  };
in
{
  imports = [
    ./access.nix
    ./drivers.nix
    (modulesPath + "/installer/cd-dvd/installation-cd-minimal.nix")
  ];

  environment.systemPackages = [ install ];
  isoImage.storeContents = [ appliance ];
  services.getty.helpLine = ''

    `litefs-py-install --help` puts a node of litefs-py on a disk of this machine.
  '';
}
