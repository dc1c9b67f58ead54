# Each scenario of vm-tests on machines of NixOS, with both engines. `pkgs` has litefs-py.
{ lib, pkgs }:

let
  prelude = builtins.readFile ../vm-tests/prelude.py;

  # The file of each scenario by its name: those that Debian runs too, and what is about NixOS alone.
  filesOf =
    folder:
    lib.mapAttrs' (file: _: lib.nameValuePair (lib.removeSuffix ".py" file) (folder + "/${file}")) (
      lib.filterAttrs (file: _: lib.hasSuffix ".py" file) (builtins.readDir folder)
    );
  scenarios = filesOf ../vm-tests/scenarios // filesOf ../vm-tests/nixos;

  # What a scenario says in its first lines: `# machines: n1 n2 n3`, `# engines: embedded`.
  said =
    what: file:
    let
      lines = lib.filter (lib.hasPrefix "# ${what}: ") (lib.splitString "\n" (builtins.readFile file));
    in
    if lines == [ ] then
      [ ]
    else
      lib.splitString " " (lib.removePrefix "# ${what}: " (builtins.head lines));

  machine = {
    imports = [ ./module.nix ];
    services.litefs-py = {
      enable = true;
      openFirewall = true;
    };
    # The daemon finds LiteFS on its PATH. The scenarios write the engine into the configuration.
    systemd.services.litefs-py.path = [
      pkgs.litefs
      pkgs.fuse3
    ];
    # What scenarios use; and the Django site of one.
    environment.systemPackages = [
      pkgs.curl
      pkgs.nftables
      pkgs.sqlite
      (pkgs.python3.withPackages (packages: [ packages.litefs-django ]))
    ];
    systemd.tmpfiles.rules = [ "L+ /opt/project - - - - ${../python/examples/django}" ];
    # The ports of the scenarios `application` and `witness`.
    networking.firewall.allowedTCPPorts = [
      3000
      4322
    ];
  };

  # The same program under another path, which looks like an upgrade to a unit.
  newer.specialisation.newer.configuration.services.litefs-py.package = lib.mkForce (
    pkgs.runCommand "litefs-py-newer" { meta.mainProgram = "litefs-py"; } ''
      cp -r ${pkgs.litefs-py} $out
      chmod -R u+w $out
      substituteInPlace $out/lib/systemd/system/*.service --replace-quiet ${pkgs.litefs-py} $out
    ''
  );

  # Machines are slow to evaluate, and take half a GB each, so scenarios with the same machines share the evaluation.
  # Each scenario is still a separate test. The driver reads its script from a file that the test names.
  machines = lib.listToAttrs (
    map (
      file:
      lib.nameValuePair (kindOf file) (
        pkgs.testers.runNixOSTest {
          name = "litefs-py-${kindOf file}";
          nodes = lib.genAttrs (said "machines" file) (name: {
            imports = [
              machine
              ((modulesOf file).${name} or { })
            ]
            ++ lib.optional (wantsNewer file) newer;
          });
          testScript = ''
            import os
            exec(compile(open(os.environ["SCENARIO"]).read(), "scenario", "exec"), globals())
          '';
          globalTimeout = 15 * 60;
        }
      )
    ) (lib.attrValues scenarios)
  );
  wantsNewer = file: lib.elem "newer" (said "wants" file);
  # A `NAME.nix` beside `NAME.py` has additional configuration for each of its machines.
  wantsModules = file: lib.elem "modules" (said "wants" file);
  nameOf = file: lib.removeSuffix ".py" (baseNameOf file);
  modulesOf =
    file: lib.optionalAttrs (wantsModules file) (import (dirOf file + "/${nameOf file}.nix"));
  kindOf =
    file:
    lib.concatStringsSep "-" (
      said "machines" file
      ++ lib.optional (wantsNewer file) "newer"
      ++ lib.optional (wantsModules file) (nameOf file)
    );

  scriptOf = engine: file: "ENGINE = \"${engine}\"\n" + prelude + builtins.readFile file;

  scenario =
    engine: name: file:
    machines.${kindOf file}.config.rawTestDerivation.overrideAttrs {
      name = "vm-test-run-litefs-py-${name}-${engine}";
      SCENARIO = pkgs.writeText "${name}-${engine}.py" (scriptOf engine file);
    };

  # The build of a driver runs its type check and its linter on `testScript`. These drivers are built only for that.
  linted = lib.mapAttrs (
    name: file:
    machines.${kindOf file}.driver.overrideAttrs {
      name = "litefs-py-linted-${name}";
      testScript = scriptOf "embedded" file;
    }
  ) scenarios;

  isFor =
    engine: file:
    let
      engines = said "engines" file;
    in
    engines == [ ] || lib.elem engine engines;

  checksOf =
    engine: prefix:
    lib.mapAttrs' (name: file: lib.nameValuePair "${prefix}${name}" (scenario engine name file)) (
      lib.filterAttrs (_: isFor engine) scenarios
    );
in
checksOf "embedded" "vm-"
// checksOf "litefs" "vm-litefs-"
// {
  scenarios = pkgs.linkFarm "litefs-py-scenarios" linted;
}
