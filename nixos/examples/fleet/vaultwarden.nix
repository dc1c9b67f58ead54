# Vaultwarden behind Caddy. Both run on one machine at a time, and move together with their files and their address.
{ config, ... }:

let
  # Choose a free address of your network, and point the name at it in your DNS.
  address = "192.168.1.50/24";
  name = "vault.home.arpa";
  backend = "127.0.0.1:8222";
in
{
  services.vaultwarden = {
    enable = true;
    config = {
      DOMAIN = "https://${name}";
      ROCKET_ADDRESS = "127.0.0.1";
      ROCKET_PORT = 8222;
      # Turn this off when everybody has an account.
      SIGNUPS_ALLOWED = true;
    };
  };

  services.caddy = {
    enable = true;
    globalConfig = "skip_install_trust";
    # Caddy is its own certificate authority. For a public name, remove `tls internal` to use Let's Encrypt.
    virtualHosts.${name}.extraConfig = ''
      tls internal
      reverse_proxy ${backend} {
        header_up X-Real-IP {remote_host}
      }
    '';
  };

  services.litefs-py.apps.vaultwarden = {
    inherit address;
    inherit (config.services.vaultwarden.package) version;
    # Its directory is replicated too, so every machine serves the same certificate.
    companions = [ "caddy" ];
    health = "http://${backend}/alive";
  };

  # The mount stores owners as numbers. NixOS already fixes those of Caddy.
  users.users.vaultwarden.uid = 410;
  users.groups.vaultwarden.gid = 410;

  networking.firewall.allowedTCPPorts = [
    80
    443
  ];
}
