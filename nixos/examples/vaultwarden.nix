# Vaultwarden that survives the loss of its machine. Import this on each machine that may run it.
{ config, ... }:

{
  services.vaultwarden = {
    enable = true;
    config = {
      ROCKET_ADDRESS = "127.0.0.1";
      ROCKET_PORT = 8222;
    };
  };

  services.litefs-py = {
    enable = true;
    openFirewall = true;
    apps.vaultwarden = {
      listen = ":8080";
      to = "127.0.0.1:8222";
      openFirewall = true;
      health = "http://127.0.0.1:8222/alive";
      address = "192.168.1.50/24";
      inherit (config.services.vaultwarden.package) version;
    };
  };
}
