# The machines of apps.py. `web` stands for a sandboxed service of nixpkgs, which knows nothing of litefs-py.
let
  node.services.litefs-py = {
    enable = true;
    openFirewall = true;
  };
  withApplication = {
    imports = [ node ];
    systemd.services.web = {
      wantedBy = [ "multi-user.target" ];
      serviceConfig = {
        DynamicUser = true;
        StateDirectory = "web";
        ProtectSystem = "strict";
        Restart = "always";
        Environment = "PATH=/run/current-system/sw/bin:/usr/bin:/bin";
        ExecStart = "/bin/sh -c 'uname -n >>/var/lib/web/logs/starts && exec sleep infinity'";
      };
    };
    services.litefs-py.apps.web = {
      uid = 700;
      subdirectories = [ "logs" ];
      prefer = "n1";
    };
  };
in
{
  n1 = withApplication;
  n2 = withApplication;
  n3 = node;
}
