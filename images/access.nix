# Shared by the appliance and its installer: password logins are disabled, and the console is on the screen and on the
# serial port.
{ lib, pkgs, ... }:
let
  serialPort = if pkgs.stdenv.hostPlatform.isAarch64 then "ttyAMA0" else "ttyS0";
in
{
  services.openssh.settings = {
    PasswordAuthentication = lib.mkDefault false;
    KbdInteractiveAuthentication = lib.mkDefault false;
  };
  boot.kernelParams = [
    "console=tty0"
    "console=${serialPort},115200"
  ];
}
