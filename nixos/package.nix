# The program, with its unit, manual and completions. `pkgsStatic.litefs-py` is the statically linked variant.
{
  lib,
  rustPlatform,
  installShellFiles,
  stdenv,
  testers,
  pkgs,
  # For `--version`. The flake passes it.
  sourceCommit ? null,
}:

let
  manifest = lib.importTOML ../Cargo.toml;
in
rustPlatform.buildRustPackage (finalAttrs: {
  pname = manifest.package.name;
  inherit (manifest.workspace.package) version;

  src = lib.fileset.toSource {
    root = ../.;
    fileset = lib.fileset.unions [
      ../.cargo/config.toml
      ../Cargo.toml
      ../Cargo.lock
      ../src
      ../images/packaging/litefs-py.service
      ../images/packaging/litefs-py-apps.service
      ../images/packaging/litefs-py-seed.path
      ../images/packaging/litefs-py-seed.service
      ../images/packaging/litefs-py-stop.service
      ../images/packaging/litefs-py-upgrade.service
      ../images/packaging/litefs-py-witness.service
      ../images/packaging/litefs-py.target
      ../images/packaging/exec.conf
      # Cargo.toml names some of them, and three members of the workspace are here.
      ../tests
    ];
  };
  cargoLock.lockFile = ../Cargo.lock;
  buildType = "dist";
  env = lib.optionalAttrs (sourceCommit != null) { LITEFS_PY_COMMIT = sourceCommit; };

  nativeBuildInputs = [ installShellFiles ];

  # The tests need to mount. nixos/checks.nix runs them in virtual machines.
  doCheck = false;

  postInstall = ''
    install -Dm644 -t $out/lib/systemd/system images/packaging/litefs-py*
    install -Dm644 -t $out/share/litefs-py images/packaging/exec.conf
    substituteInPlace $out/lib/systemd/system/*.service --replace-quiet /usr/bin $out/bin
  ''
  + lib.optionalString (stdenv.buildPlatform.canExecute stdenv.hostPlatform) ''
    $out/bin/litefs-py man man1
    installManPage man1/*
    for shell in bash zsh fish; do
      installShellCompletion --cmd litefs-py --$shell <($out/bin/litefs-py completions $shell)
    done
  '';

  # The fixup strips and patches libraries, and the program only accepts a copy with its own bytes. The second line
  # fails the build if the program does not find this one.
  postFixup = lib.optionalString (stdenv.buildPlatform.canExecute stdenv.hostPlatform) ''
    $out/bin/litefs-py native --to $out/lib/litefs-py/native.so
    test "$($out/bin/litefs-py native)" = $out/lib/litefs-py/native.so
  '';

  passthru.tests = {
    version = testers.testVersion { package = finalAttrs.finalPackage; };
  }
  # The scenarios on machines, where this is a package of `pkgs`.
  // lib.optionalAttrs (pkgs ? litefs-py) (import ./vm-checks.nix { inherit lib pkgs; });

  meta = {
    inherit (manifest.package) description;
    license = lib.licenses.mit;
    maintainers = [ ];
    mainProgram = "litefs-py";
    platforms = lib.platforms.linux;
  };
})
