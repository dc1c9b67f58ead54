# `nix flake check`: the build, lints, tests, and the scenarios on three virtual machines.
{
  self,
  lib,
  pkgs,
}:

let
  inherit (pkgs) litefs-py runCommand;

  # Runs cargo for the checks that the package leaves out.
  cargo =
    name: inputs: command:
    litefs-py.overrideAttrs (package: {
      pname = "litefs-py-${name}";
      src = (import ./source.nix { inherit lib; }).checks;
      nativeBuildInputs = package.nativeBuildInputs ++ inputs;
      buildPhase = "CARGO_BUILD_JOBS=$NIX_BUILD_CORES ${command}";
      installPhase = "touch $out";
      dontFixup = true;
      doInstallCheck = false;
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
    packages.dj-database-url
    packages.django-dbbackup
    packages.django-debug-toolbar
    packages.fastapi
    packages.flask
    packages.hatchling
    packages.hypothesis
    packages.jsonschema
    packages.pytest
    packages.ruff
    packages.sqlmodel
    packages.uvicorn
  ]);

  # A newer Clippy has new lints, so only the one of rust-toolchain.toml fails the check.
  pinned = (lib.importTOML ../rust-toolchain.toml).toolchain.channel;
  isPinned = lib.versions.majorMinor pkgs.clippy.version == lib.versions.majorMinor pinned;
  strictness = if isPinned then "-D warnings" else "--cap-lints warn";
in
{
  package = litefs-py;
  clippy = cargo "clippy" [
    pkgs.clippy
  ] "cargo clippy --offline --locked --workspace --all-targets -- ${strictness}";
  # The sandbox cannot mount, so the tests that do are left to `make verify`.
  tests = cargo "tests" [
    pkgs.python3
  ] "python3 tests/scripts/rust_tests.py unprivileged --offline --locked --lib --bins";
  python-tests = over "python-tests" [ python ] ''
    cd python
    export LITEFS_PY=${lib.getExe litefs-py} HOME=$TMPDIR
    # stdenv names a file that does not exist, and `withPackages` drops the hook of httpx that would undo that.
    unset SSL_CERT_FILE
    # The versions come from nixpkgs and not from the lock file, so their warnings are not failures.
    python -m pytest -q -p no:cacheprovider -W default
  '';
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
// (import ./vm-checks.nix { inherit lib pkgs; }).shared
