# The flake over a nixpkgs whose programs are those of this machine, so that it can be built without the binary cache.
# stdenv, the compiler's wrappers, the builders of Rust and Python and their hooks are the real ones.
# `lent` is the file in which lent.py says where the programs are in the sandbox.
{
  nixpkgs,
  source,
  lent,
}:

let
  lib = import (nixpkgs + "/lib");
  system = builtins.currentSystem;
  machine = lib.importJSON lent;

  # A package that has only links to programs of this machine.
  linked =
    name:
    derivation {
      inherit name system;
      builder = machine.programs.stdenv.bash;
      PATH = dirOf machine.programs.stdenv.ln;
      args = [
        "-ec"
        (lib.concatLines (
          [ "mkdir -p $out/bin" ]
          ++ lib.mapAttrsToList (link: path: "ln -s '${path}' $out/bin/'${link}'") machine.programs.${name}
          # Otherwise bash becomes the last `ln`. That closes its output before it exits, and so Nix kills it.
          ++ [ "exit" ]
        ))
      ];
    }
    // {
      meta = { };
    };
  shell = linked "stdenv" // {
    shellPath = "/bin/bash";
  };

  stdenvStages =
    arguments:
    let
      inherit (arguments) config localSystem overlays;
      stdenvNoCC = import (nixpkgs + "/pkgs/stdenv/generic") { defaultConfig = config; } {
        buildPlatform = localSystem;
        hostPlatform = localSystem;
        targetPlatform = localSystem;
        initialPath = [ shell ];
        shell = "${shell}/bin/bash";
        extraNativeBuildInputs = [ patchelf ];
        cc = null;
        fetchurlBoot = null;
      };
      patchelf = nixpkgs + "/pkgs/development/tools/misc/patchelf/setup-hook.sh";
      stage = stdenv: { inherit config overlays stdenv; };
      bootStages = [
        (_: stage stdenvNoCC // { allowCustomOverrides = true; })
        (before: stage (stdenvNoCC.override { cc = before.gcc; }) // { allowCustomOverrides = true; })
      ];
    in
    if lib.systems.equals arguments.crossSystem localSystem then
      bootStages
    else
      import (nixpkgs + "/pkgs/stdenv/cross") (arguments // { inherit bootStages; });

  pkgs = import nixpkgs {
    inherit system stdenvStages;
    config = { };
    overlays = [
      (import ./programs.nix { inherit linked machine shell; })
      (import ./python.nix { inherit machine; })
    ];
  };
  self = {
    outPath = builtins.path {
      path = source;
      name = "source";
    };
  }
  // (import (source + "/flake.nix")).outputs {
    inherit self;
    nixpkgs = {
      inherit lib;
      legacyPackages.${system} = pkgs;
    };
  };
in
{
  inherit pkgs;
  checks = self.checks.${system};
  packages = self.packages.${system};
}
