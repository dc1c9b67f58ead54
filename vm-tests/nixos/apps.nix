# The machines of apps.py. Their services stand for sandboxed ones of nixpkgs, which know nothing of litefs-py.
let
  node.services.litefs-py = {
    enable = true;
    openFirewall = true;
  };
  # It notes each start in this file.
  service = file: settings: {
    wantedBy = [ "multi-user.target" ];
    serviceConfig = {
      ProtectSystem = "strict";
      Restart = "always";
      Environment = "PATH=/run/current-system/sw/bin:/usr/bin:/bin";
      ExecStart = "/bin/sh -c 'uname -n >>/var/lib/${file} && exec sleep infinity'";
    }
    // settings;
  };
  withApplications = uid: {
    imports = [ node ];
    users.groups.notes.gid = uid;
    users.users.notes = {
      inherit uid;
      group = "notes";
      isSystemUser = true;
    };
    systemd.services = {
      web = service "web/logs/starts" {
        DynamicUser = true;
        StateDirectory = "web";
      };
      notes = service "notes/starts" {
        User = "notes";
        ReadWritePaths = "/var/lib/notes";
      };
      redis-notes = service "redis-notes/starts" {
        DynamicUser = true;
        StateDirectory = "redis-notes";
      };
    };
    # Earlier releases left this directory.
    systemd.tmpfiles.rules = [ "d /var/lib/web" ];
    services.litefs-py.addedApps.enable = true;
    services.litefs-py.apps = {
      notes.prefer = "n1";
      # As earlier releases had it.
      web = {
        uid = 700;
        subdirectories = [ "logs" ];
        prefer = "n1";
      };
    };
  };
in
{
  n1 = withApplications 701;
  n2 = withApplications 702;
  n3 = node;
}
