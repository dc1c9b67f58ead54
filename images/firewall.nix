# Extends the firewall of NixOS to the ports of applications, which are not known when the system is built. systemd puts
# the control groups of their guards and of Docker into a set, by the drop-ins of the Debian image.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  dropIn =
    path:
    pkgs.writeTextDir "lib/systemd/system/${path}" (
      builtins.readFile (./debian/etc/systemd/system + "/${path}")
    );
  mark = "0x00200000";
  # A cloud serves the user data at one of these addresses, and so the seed with its keys. Some serve DNS there too.
  metadata4 = [
    "169.254.169.254"
    "169.254.42.42"
    "169.254.0.23"
    "100.100.100.200"
    "168.63.129.16"
  ];
  metadata6 = [
    "fd00:ec2::254"
    "fe80::a9fe:a9fe"
    "fd00:42::42"
    "fd20:ce::254"
    "fd00:c1::a9fe:a9fe"
    "fd00:a9fe:a9fe::1"
  ];
in
lib.mkMerge [
  {
    networking.firewall.enable = lib.mkDefault true;
    networking.nftables.enable = lib.mkDefault true;
  }

  (lib.mkIf config.networking.nftables.enable {
    systemd.packages = map dropIn [
      "docker.service.d/10-firewall.conf"
      "litefs-py-app-.service.d/10-firewall.conf"
    ];

    # NixOS deletes its own tables with each reload, and the set has to keep its elements. So the set is in a table that
    # stays, and a mark carries the verdict over. Docker's rules have to stay too.
    networking.nftables = {
      flushRuleset = false;
      ruleset = ''
        table inet filter {
          set applications {
            type cgroupsv2
          }
          chain applications {
            type filter hook input priority filter - 1
          }
        }
        flush chain inet filter applications
        add rule inet filter applications socket cgroupv2 level 2 @applications meta mark set meta mark | ${mark}
      '';
      # The kernel that checks the rules during the build may lack this match.
      preCheckRuleset = "sed -i '/socket cgroupv2/d' ruleset.conf";
    };

    networking.nftables.tables.metadata = {
      family = "inet";
      content = ''
        chain refuse {
          ip daddr { ${lib.concatStringsSep ", " metadata4} } tcp dport != 53 reject
          ip6 daddr { ${lib.concatStringsSep ", " metadata6} } tcp dport != 53 reject
        }
        chain output {
          type filter hook output priority filter
          meta skuid != 0 jump refuse
        }
        chain forward {
          type filter hook forward priority filter - 1
          jump refuse
        }
      '';
    };

    networking.firewall = {
      extraInputRules = "meta mark & ${mark} == ${mark} accept";
      # Docker turns forwarding on. Only its containers and its published ports get to use that.
      filterForward = lib.mkDefault true;
      extraForwardRules = ''
        iifname "docker0" accept
        iifname "br-*" accept
      '';
    };
  })
]
