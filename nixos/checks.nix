# `nix flake check`: the build, lints, tests, the module over whole systems, and the scenarios on machines.
{
  self,
  lib,
  pkgs,
  system,
  nixosSystem,
}:

let
  inherit (pkgs) litefs-py runCommand;

  # Runs cargo on the whole tree, for the checks that the package leaves out.
  cargo =
    name: inputs: command:
    litefs-py.overrideAttrs (package: {
      pname = "litefs-py-${name}";
      src = "${self}";
      nativeBuildInputs = package.nativeBuildInputs ++ inputs;
      buildPhase = command;
      installPhase = "touch $out";
      dontFixup = true;
    });

  over =
    name: inputs: script:
    runCommand "litefs-py-${name}" { nativeBuildInputs = inputs; } ''
      cp -r ${self} source
      chmod -R u+w source
      cd source
      ${script}
      touch $out
    '';

  python = pkgs.python3.withPackages (packages: [
    packages.litefs-py
    packages.litefs-django
    packages.litefs-fastapi
    packages.aiosqlite
    packages.alembic
    packages.anyio
    packages.django-debug-toolbar
    packages.flask
    packages.hatchling
    packages.hypothesis
    packages.jsonschema
    packages.pytest
    packages.ruff
    packages.sqlmodel
    packages.uvicorn
  ]);

  # Checks that a whole system with the module evaluates down to its derivation. Nothing is built.
  evaluated =
    name: module:
    let
      machine = nixosSystem {
        modules = [
          self.nixosModules.default
          module
          {
            nixpkgs.hostPlatform = system;
            boot.isContainer = true;
            documentation.enable = false;
            system.stateVersion = "26.05";
          }
        ];
      };
    in
    pkgs.writeText "litefs-py-module-${name}" (
      builtins.unsafeDiscardStringContext machine.config.system.build.toplevel.drvPath
    );

  fleet = import ./examples/fleet/machines.nix;
  modules = {
    declarative = import ./examples/declarative.nix;
    tokens = (import ./examples/tokens.nix).n2;
    vaultwarden = import ./examples/vaultwarden.nix;
    litefs.services.litefs-py = {
      enable = true;
      engine = "litefs";
    };
  }
  // lib.mapAttrs' (name: lib.nameValuePair "fleet-${name}") fleet;
in
{
  package = litefs-py;
  clippy = cargo "clippy" [
    pkgs.clippy
  ] "cargo clippy --offline --locked --workspace --all-targets -- -D warnings";
  # The sandbox cannot mount, so the tests that do are left to `make verify`.
  tests = cargo "tests" [
    pkgs.python3
  ] "python3 tests/scripts/rust_tests.py unprivileged --offline --locked --lib --bins";
  python-tests = over "python-tests" [ python ] ''
    cd python
    export LITEFS_PY=${lib.getExe litefs-py} HOME=$TMPDIR
    # The versions come from nixpkgs and not from the lock file, so their warnings are not failures.
    python -m pytest -q -p no:cacheprovider -W default
  '';
  vm-image = import ./image-check.nix {
    inherit pkgs;
    image = self.packages.${system}.image-qemu-efi;
  };
  lint =
    over "lint"
      [
        pkgs.deadnix
        pkgs.nixfmt
        pkgs.shellcheck
      ]
      ''
        nixfmt --check $(find . -name '*.nix')
        deadnix --fail .
        shellcheck .ci/run tests/scripts/*.sh tests/scripts/isolated images/packaging/deb/p* images/install images/machine/*
      '';
}
// lib.mapAttrs' (name: module: lib.nameValuePair "module-${name}" (evaluated name module)) modules
// import ./vm-checks.nix { inherit lib pkgs; }
