# The machines of module.py, each set up by the module in another way.
let
  # Its last start is what /litefs/starts.db has.
  application = {
    systemd.services.myapp.serviceConfig = {
      # A node that has just joined takes no new database until it has caught up.
      Restart = "on-failure";
      RestartSec = 1;
      Environment = "PATH=/run/current-system/sw/bin:/usr/bin:/bin";
      ExecStart = "/bin/sh -c 'sqlite3 /litefs/$(uname -n).db \"create table if not exists starts(at); insert into starts values (1)\" && exec sleep infinity'";
    };
    services.litefs-py = {
      enable = true;
      openFirewall = true;
      apps.myapp.everyMachine = true;
    };
  };
  address = number: "192.168.1.${toString number}:4321";
in
{
  n1 = {
    imports = [ application ];
    services.litefs-py.settings.mount.group = "users";
  };
  n2 = {
    imports = [ application ];
    services.litefs-py = {
      settings.mount.group = "users";
      credentials.api = "/etc/machine-id";
      settings.api.token_file = "/run/credentials/litefs-py.service/api";
      join = {
        tokenFile = "/root/token";
        servers = [ (address 1) ];
        address = address 2;
      };
    };
  };
  n3 = {
    imports = [ application ];
    services.litefs-py = {
      declarative = true;
      settings = {
        cluster = "app";
        node.id = 3;
        members =
          map
            (number: {
              id = number;
              name = "n${toString number}";
              address = address number;
            })
            [
              1
              2
              3
            ];
        mesh.tls = {
          ca = "/root/identity/tls/ca.crt";
          cert = "/root/identity/tls/node.crt";
          key = "/root/identity/tls/node.key";
        };
      };
    };
  };
}
