# The rest of each machine's configuration: how it boots, and who may log in.
{
  boot.loader.systemd-boot.enable = true;
  boot.loader.efi.canTouchEfiVariables = true;
  services.openssh = {
    enable = true;
    settings.PasswordAuthentication = false;
  };
  # Your public SSH keys, one on each line.
  users.users.root.openssh.authorizedKeys.keyFiles = [ ./authorized_keys ];
  system.stateVersion = "26.11";
}
