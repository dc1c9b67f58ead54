# The machines of module_seed.py. They are all the same.
let
  machine.services.litefs-py = {
    enable = true;
    openFirewall = true;
    seedFile = "/run/secrets/litefs-py.seed";
  };
in
{
  n1 = machine;
  n2 = machine;
  n3 = machine;
}
