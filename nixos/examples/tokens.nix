# Three machines without a seed. `litefs-py init` sets up the first, and the others join with tokens that a secret manager
# has put into /run/secrets. They reach each other at 10.0.0.1 to 10.0.0.3. myapp stands for your application.
let
  node =
    number: extra:
    { pkgs, ... }:
    {
      imports = [ extra ];
      networking.hostName = "n${toString number}";
      services.litefs-py = {
        enable = true;
        openFirewall = true;
        apps.myapp.everyMachine = true;
        settings.mount.group = "myapp";
      };
      systemd.services.myapp = {
        description = "Writes down each start, and waits";
        path = [ pkgs.sqlite ];
        script = ''
          sqlite3 -cmd '.timeout 20000' /litefs/app.db \
            "create table if not exists starts(node, at); insert into starts values ('n${toString number}', datetime())"
          exec sleep infinity
        '';
        serviceConfig = {
          User = "myapp";
          Restart = "on-failure";
          # A service that uses the mount may have any hardening.
          ProtectSystem = "strict";
          ReadWritePaths = [ "/litefs" ];
        };
      };
      # The mount stores owners as numbers, so they have to be the same on all machines.
      users.users.myapp = {
        uid = 410;
        isSystemUser = true;
        group = "myapp";
      };
      users.groups.myapp.gid = 410;
    };
  joins = number: {
    services.litefs-py.join = {
      tokenFile = "/run/secrets/litefs-py-token";
      servers = [ "10.0.0.1:4321" ];
      address = "10.0.0.${toString number}:4321";
    };
  };
in
{
  n1 = node 1 { };
  n2 = node 2 (joins 2);
  n3 = node 3 (joins 3);
}
