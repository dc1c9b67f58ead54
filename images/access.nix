# Shared by the appliance and its installer: password logins are disabled, and the console is on the screen and on the
# serial port.
{
  services.openssh.settings = {
    PasswordAuthentication = false;
    KbdInteractiveAuthentication = false;
  };
  boot.kernelParams = [
    "console=tty0"
    "console=ttyS0,115200"
  ];
}
