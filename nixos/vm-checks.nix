# Each scenario of vm-tests on machines of NixOS, with both engines. `pkgs` has litefs-py.
{ lib, pkgs }:

let
  prelude = builtins.readFile ../vm-tests/prelude.py;

  # The file of each scenario by its name: those that Debian runs too, and what is about NixOS alone.
  filesOf =
    directory:
    lib.mapAttrs' (file: _: lib.nameValuePair (lib.removeSuffix ".py" file) (directory + "/${file}")) (
      lib.filterAttrs (file: _: lib.hasSuffix ".py" file) (builtins.readDir directory)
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
      (import ./patch-litefs.nix (pkgs.callPackage ./pinned-litefs.nix { }))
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

  wantsNewer = file: lib.elem "newer" (said "wants" file);
  # A `NAME.nix` beside `NAME.py` has additional configuration for each of its machines.
  wantsModules = file: lib.elem "modules" (said "wants" file);
  nameOf = file: lib.removeSuffix ".py" (baseNameOf file);
  modulesOf =
    file: lib.optionalAttrs (wantsModules file) (import (dirOf file + "/${nameOf file}.nix"));

  scriptOf = engine: file: "ENGINE = \"${engine}\"\n" + prelude + builtins.readFile file;

  testOf =
    name: nodes: testScript:
    pkgs.testers.runNixOSTest {
      name = "litefs-py-${name}";
      inherit nodes testScript;
      globalTimeout = 15 * 60;
    };

  # An ordinary test, with machines of its own.
  separateTest =
    engine: name: file:
    let
      node = host: {
        imports = [
          machine
          ((modulesOf file).${host} or { })
        ]
        ++ lib.optional (wantsNewer file) newer;
      };
    in
    testOf "${name}-${engine}" (lib.genAttrs (said "machines" file) node) (scriptOf engine file);

  # Each machine takes about 400 MiB to evaluate, so the checks share one driver, which reads its script from a file.
  three = [
    "n1"
    "n2"
    "n3"
  ];
  forThree = lib.filterAttrs (_: file: said "machines" file == three) scenarios;
  plain = lib.filterAttrs (_: file: !wantsNewer file && !wantsModules file) forThree;
  inherit (testOf "shared" (lib.genAttrs three (_: machine)) runScenario) driver;
  # The driver would show only the lines of its own script for a failed assertion.
  runScenario = ''
    import os
    import traceback

    path = os.environ["SCENARIO"]
    try:
        exec(compile(open(path).read(), path, "exec"), globals())
    except AssertionError:
        traceback.print_exc()
        raise
  '';

  # It runs the driver as nixos/lib/testing/run.nix of nixpkgs does.
  sharedTest =
    engine: name: file:
    pkgs.runCommand "vm-test-run-litefs-py-${name}-${engine}"
      {
        SCENARIO = pkgs.writeText "${name}-${engine}.py" (scriptOf engine file);
        LOGFILE = "/dev/null";
        requiredSystemFeatures = [
          "kvm"
          "nixos-test"
        ];
        passthru.driverInteractive = (separateTest engine name file).driverInteractive;
      }
      ''
        mkdir $out
        ${driver}/bin/nixos-test-driver -o $out
      '';

  # The build of a driver runs its type check and its linter on the script. That needs only the names of the machines
  # (`typeHints` in nixos/lib/testing/driver.nix of nixpkgs), so these drivers have no systems.
  linted = lib.mapAttrs (
    name: file:
    (pkgs.testers.runNixOSTest {
      name = "litefs-py-linted-${name}";
      nodes = { };
      driverConfiguration.vms = lib.genAttrs (said "machines" file) (name: {
        inherit name;
        start_script = "/dev/null";
      });
      testScript = scriptOf "embedded" file;
    }).driver
  ) scenarios;

  isFor =
    engine: file:
    let
      engines = said "engines" file;
    in
    engines == [ ] || lib.elem engine engines;

  testsOf =
    test: files:
    let
      withEngine =
        engine: prefix:
        lib.mapAttrs' (name: file: lib.nameValuePair "${prefix}${name}" (test engine name file)) (
          lib.filterAttrs (_: isFor engine) files
        );
    in
    withEngine "embedded" "vm-" // withEngine "litefs" "vm-litefs-";
in
{
  separate = testsOf separateTest scenarios;
  shared = testsOf sharedTest plain // {
    scenarios = pkgs.linkFarm "litefs-py-scenarios" linted;
  };
}
