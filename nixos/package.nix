# The program, with its unit, manual and completions. `pkgsStatic.litefs-py` is the statically linked variant.
{
  lib,
  rustPlatform,
  installShellFiles,
  stdenv,
  testers,
  versionCheckHook,
  pkgs,
  musl,
  python3,
}:

let
  manifest = lib.importTOML ../Cargo.toml;
in
rustPlatform.buildRustPackage (finalAttrs: {
  pname = manifest.package.name;
  inherit (manifest.workspace.package) version;

  # The commit is left out of `--version`, because each commit would otherwise be another program.
  src = (import ./source.nix { inherit lib; }).program;
  cargoLock.lockFile = ../Cargo.lock;
  buildType = "dist";

  nativeBuildInputs = [
    installShellFiles
    python3
  ];

  # The tests need to mount. nixos/checks.nix runs them in virtual machines.
  doCheck = false;
  doInstallCheck = true;
  nativeInstallCheckInputs = [ versionCheckHook ];
  versionCheckProgramArg = "--version";

  postInstall = ''
    install -Dm644 -t $out/lib/systemd/system images/packaging/litefs-py*
    install -Dm644 -t $out/share/litefs-py images/packaging/exec.conf
    install -Dm644 -t $out/share/doc/litefs-py LICENSE
    licenses=$out/share/doc/litefs-py/litefs-py-licenses.txt
    python3 python/litefs-py/crate_licenses.py >$licenses
    substituteInPlace $out/lib/systemd/system/*.service --replace-quiet /usr/bin $out/bin
  ''
  + lib.optionalString stdenv.hostPlatform.isMusl ''
    printf '\n%s\nmusl\n\n' ${lib.strings.replicate 79 "="} >>$licenses
    tar --extract --to-stdout --wildcards --file ${musl.src} '*/COPYRIGHT' >>$licenses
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
  // lib.optionalAttrs (pkgs ? litefs-py) (import ./vm-checks.nix { inherit lib pkgs; }).separate;

  meta = {
    inherit (manifest.package) description;
    longDescription = ''
      litefs-py serves SQLite databases and ordinary files through a FUSE mount, and replicates them to several machines
      with Raft. Programs need no change, and can fail over together with their data.
    '';
    license = lib.licenses.mit;
    sourceProvenance = [ lib.sourceTypes.fromSource ];
    maintainers = [ ];
    mainProgram = "litefs-py";
    platforms = lib.platforms.linux;
  };
})
