# The three machines as modules. They differ only in their names, and form their cluster from the seed (cluster.yml).
let
  machine = name: {
    imports = [ ./vaultwarden.nix ];
    networking.hostName = name;
    services.litefs-py = {
      enable = true;
      openFirewall = true;
      # Copy it there with `scp -p`, or name the file of your secret manager.
      seedFile = "/etc/litefs-py/seed";
    };
  };
in
{
  n1 = machine "n1";
  n2 = machine "n2";
  n3 = machine "n3";
}
