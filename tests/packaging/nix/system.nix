# What the tests check of a whole system, from its `config`.
config:

let
  inherit (builtins) filter listToAttrs mapAttrs;
  isDropIn = package: builtins.match ".*[.]d/.*[.]conf" (package.destination or "") != null;
  dropIn = package: {
    name = baseNameOf (dirOf package.destination);
    value = package.text;
  };
  isOurs = name: builtins.match "litefs-py.*|docker.service|cloud-.*[.]service" name != null;
  others = filter (name: !isOurs name) (builtins.attrNames config.systemd.units);
  inherit (config.boot) initrd;
  inherit (config.networking) firewall nftables;
in
{
  initrd = initrd.availableKernelModules ++ initrd.kernelModules;
  disks = mapAttrs (_: fileSystem: fileSystem.device) config.fileSystems;
  growsPartition = config.boot.growPartition;
  access = {
    inherit (config.users) mutableUsers;
    inherit (config.services.openssh.settings)
      KbdInteractiveAuthentication
      PasswordAuthentication
      PermitRootLogin
      ;
    hasFirewall = firewall.enable;
  };
  hasFirmware = config.hardware.enableRedistributableFirmware;
  generations = config.boot.loader.systemd-boot.configurationLimit;
  units = mapAttrs (_: unit: unit.text) (removeAttrs config.systemd.units others);
  scripts = mapAttrs (_: service: service.script) (
    removeAttrs config.systemd.services (
      filter (name: !isOurs name) (builtins.attrNames config.systemd.services)
    )
  );
  dropIns = listToAttrs (map dropIn (filter isDropIn config.systemd.packages));
  programs = map (package: package.pname or "") config.environment.systemPackages;
  networks = mapAttrs (_: unit: unit.text) config.systemd.network.units;
  udev = config.services.udev.extraRules;
  cloudInit = config.services.cloud-init.enable;
  cloudSettings = config.services.cloud-init.settings;
  networkd = config.environment.etc."systemd/networkd.conf".text or "";
  mounters = map (package: package.pname or "") config.system.fsPackages;
  kernelParameters = config.boot.kernelParams;
  people = filter (name: config.users.users.${name}.isNormalUser) (
    builtins.attrNames config.users.users
  );
  keys = config.services.openssh.authorizedKeysFiles;
  uids = mapAttrs (_: user: user.uid) config.users.users;
  ports = firewall.allowedTCPPorts;
  firewall = {
    inherit (nftables) ruleset flushRuleset;
    table = nftables.tables.nixos-fw.content or null;
    metadata = nftables.tables.metadata.content or null;
  };
}
