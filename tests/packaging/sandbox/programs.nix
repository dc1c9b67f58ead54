# An overlay with this machine's compilers and tools in place of those that nixpkgs would build.
{
  linked,
  machine,
  shell,
}:
final: prev:

let
  inherit (final) lib runCommand;
  inherit (final.stdenvNoCC) hostPlatform targetPlatform;
  isCross = hostPlatform != targetPlatform;
  prefix = lib.optionalString isCross "${targetPlatform.config}-";
  # It is the same derivation in each stage.
  forBuild = final.pkgsBuildBuild.runCommand;

  libc = forBuild "musl" { } ''
    mkdir $out
    ln -s ${machine.musl.lib} $out/lib
    ln -s ${machine.musl.include} $out/include
  '';
  wrapper = {
    nativeTools = false;
    nativeLibc = !isCross;
    noLibc = false;
    libc = if isCross then libc else null;
    expand-response-params = "";
  };
  bintools = final.wrapBintoolsWith (
    wrapper
    // {
      bintools = runCommand "binutils-${machine.versions.binutils}" { passthru.isGNU = true; } ''
        mkdir -p $out/bin
        for program in ${linked "binutils"}/bin/*; do ln -s $program $out/bin/${prefix}''${program##*/}; done
      '';
    }
  );
  gcc =
    runCommand "gcc-${machine.versions.gcc}"
      {
        passthru.isGNU = true;
        passthru.hardeningUnsupportedFlags = lib.optionals (lib.versionOlder machine.versions.gcc "13") [
          "strictflexarrays1"
          "strictflexarrays3"
        ];
      }
      ''
        mkdir -p $out/bin $out/libexec
        ln -s ${bintools}/bin/${prefix}as $out/libexec/as
        ln -s ${bintools}/bin/${prefix}ld $out/libexec/ld
        cat >$out/bin/${prefix}gcc <<SCRIPT
        #!${final.runtimeShell}
        exec ${machine.gcc} --sysroot=${if isCross then libc else "/lent"} -B$out/libexec "\$@"
        SCRIPT
        chmod +x $out/bin/*
      '';
in
{
  bash = shell;
  bashNonInteractive = shell;
  coreutils = shell;
  diffutils = shell;
  findutils = shell;
  gnugrep = shell;
  gnused = shell;
  perl = final.writeShellScriptBin "perl" ''PERL5LIB=${machine.perlLibraries} exec ${machine.perl} "$@"'';
  lndir = final.writeShellScriptBin "lndir" ''cp -rsT --no-preserve=mode "$2" "$3"'';
  updateAutotoolsGnuConfigScriptsHook = final.emptyDirectory;
  shellcheck = linked "shellcheck";
  deadnix = linked "deadnix";
  nixfmt = linked "nixfmt";

  # The `env` of Debian 12 lacks `--argv0`, which is the second argument in hook.sh.
  versionCheckHook = prev.versionCheckHook.override {
    coreutils = final.pkgsBuildBuild.writeShellScriptBin "env" ''exec ${shell}/bin/env "$1" "''${@:3}"'';
  };

  # These are for dockerTools. It packs its layers with tar under fakeroot, and would check its own script with flake8.
  jq = linked "jq";
  pigz = linked "pigz";
  fakeroot = final.writeShellScriptBin "fakeroot" ''TAR_OPTIONS="--owner=0 --group=0" exec "$@"'';
  writers = prev.writers // {
    writePython3 = name: options: prev.writers.writePython3 name (options // { doCheck = false; });
  };
  cacert =
    forBuild "cacert" { }
      "install -D ${machine.certificates} $out/etc/ssl/certs/ca-bundle.crt";
  fuse3 = forBuild "fuse3" { } "install -D ${machine.fusermount} $out/bin/fusermount3";

  binutils = bintools;
  gcc = final.wrapCCWith (
    wrapper
    // {
      inherit bintools;
      cc = gcc;
      includeFortifyHeaders = false;
    }
  );
  musl.src = forBuild "musl.tar" { } ''
    install -D ${machine.musl.licence} musl/COPYRIGHT
    tar cf $out musl
  '';

  rustc = linked "rustc" // {
    targetPlatforms = lib.platforms.linux;
    badTargetPlatforms = [ ];
  };
  # Optimising would take several times as long, and the sandbox makes no difference to it.
  cargo = final.pkgsBuildBuild.writeShellScriptBin "cargo" ''
    export CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DIST_OPT_LEVEL=0 CARGO_INCREMENTAL=0
    exec ${machine.cargo} "$@"
  '';
  clippy = linked "clippy" // {
    version = machine.versions.rust;
  };
  rustPlatform = final.makeRustPlatform {
    inherit (final) cargo rustc;
    cargo-auditable.meta.broken = true;
  };
  # Only crates are fetched. Nix still compares each with its hash in Cargo.lock.
  fetchurl = fetched: {
    outputHash = fetched.sha256;
    outPath = builtins.path {
      name = fetched.name or "source";
      sha256 = fetched.sha256 or fetched.hash;
      path =
        machine.crates.${fetched.name or ""}
          or (throw "nothing is lent in place of ${toString (fetched.url or fetched.urls)}");
      recursive = false;
    };
  };

  # LiteFS is the only program in Go.
  buildGoModule =
    attributes:
    let
      goModules = forBuild "litefs-modules" { } "install -D ${machine.litefs.licences} $out/LICENSE";
    in
    forBuild "litefs" {
      passthru = {
        inherit (lib.fix attributes) version;
        inherit goModules;
        src = goModules;
      };
    } "install -D ${machine.litefs.program} $out/bin/litefs";
}
