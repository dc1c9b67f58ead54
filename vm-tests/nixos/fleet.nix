# The machines of fleet.py: those of the template, with two more services of nixpkgs.
let
  more = {
    services.vaultwarden.config.ADMIN_TOKEN = "token";
    services.forgejo.enable = true;
    services.grafana = {
      enable = true;
      settings.security.secret_key = "only for this test";
      settings.server.http_port = 3001;
    };
    services.litefs-py.apps = {
      vaultwarden.prefer = "n1";
      forgejo.prefer = "n1";
      grafana.prefer = "n1";
    };
    networking.hosts."192.168.1.50" = [ "vault.home.arpa" ];
    systemd.tmpfiles.rules = [ "d /var/backup" ];
    virtualisation.diskSize = 4096;
    virtualisation.memorySize = 2048;
  };
in
builtins.mapAttrs (_: machine: {
  imports = [
    machine
    more
  ];
}) (import ../../nixos/examples/fleet/machines.nix)
