{
  description = "SQLite on more than one machine: Raft, a FUSE mount, and any unmodified program";

  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-26.05";

  outputs =
    { self, nixpkgs }:
    let
      inherit (nixpkgs) lib;
      systems = [
        "x86_64-linux"
        "aarch64-linux"
      ];
      eachSystem =
        make:
        lib.genAttrs systems (
          system: make system (nixpkgs.legacyPackages.${system}.extend self.overlays.default)
        );

      # The overlay and the modules make the same derivation, so the program is compiled once.
      programOf =
        pkgs:
        pkgs.callPackage ./nixos/package.nix {
          sourceCommit = self.shortRev or self.dirtyShortRev or null;
        };
      withProgram = module: {
        imports = [
          module
          (
            { pkgs, ... }:
            {
              key = "litefs-py-program-of-the-flake";
              # This takes the place of the option's default, and yields to every other definition.
              services.litefs-py.package = lib.mkOverride 1499 (pkgs.litefs-py or (programOf pkgs));
            }
          )
        ];
      };
    in
    {
      overlays.default =
        final: prev: import ./nixos/overlay.nix final prev // { litefs-py = programOf final; };

      nixosModules.default = withProgram ./nixos/module.nix;
      # The modules of the images, for an operator's own flake. `metal` has the drivers, the disk layout and the boot
      # loader, and `cloud` has cloud-init.
      nixosModules.appliance = withProgram ./images/appliance.nix;
      nixosModules.metal = ./images/metal.nix;
      nixosModules.cloud = ./images/cloud.nix;

      # `nix flake init -t` of this flake.
      templates.default = {
        path = ./nixos/examples/fleet;
        description = "Vaultwarden on three machines, behind TLS and with a backup";
      };

      packages = eachSystem (
        system: pkgs:
        let
          inherit (pkgs.python3Packages) litefs-py litefs-django litefs-fastapi;
          portable = pkgs.python3Packages.overrideScope (
            _: prev: { litefs-py = prev.litefs-py.override { isPortable = true; }; }
          );
        in
        {
          inherit (pkgs) litefs-py;
          default = pkgs.litefs-py;
          static = pkgs.pkgsStatic.litefs-py;
          container = pkgs.callPackage ./images/container.nix { };
          # For `python3.withPackages` there is the overlay.
          python-litefs-py = litefs-py;
          python-litefs-django = litefs-django;
          python-litefs-fastapi = litefs-fastapi;
          wheels = pkgs.symlinkJoin {
            name = "litefs-py-wheels-${litefs-py.version}";
            paths = [
              portable.litefs-py.dist
              portable.litefs-django.dist
              portable.litefs-fastapi.dist
            ];
          };
          docs = pkgs.runCommand "litefs-py-docs-${litefs-py.version}" { } ''
            mkdir -p $out/share/doc
            cp -r ${./docs} $out/share/doc/litefs-py
          '';
        }
        // import ./images {
          inherit self lib system;
          inherit (nixpkgs.lib) nixosSystem;
        }
      );

      checks = eachSystem (
        system: pkgs:
        import ./nixos/checks.nix {
          inherit
            self
            lib
            pkgs
            system
            ;
          inherit (nixpkgs.lib) nixosSystem;
        }
      );

      devShells = eachSystem (
        _: pkgs: {
          default = pkgs.mkShell {
            inputsFrom = [ pkgs.litefs-py ];
            packages = with pkgs; [
              clippy
              rustfmt
              python3
              ruff
              shellcheck
              sqlite
              deadnix
              nixfmt
            ];
          };
        }
      );

      apps = eachSystem (
        system: pkgs:
        let
          litefs-py = lib.getExe pkgs.litefs-py;
          # The machine's own programs come first, because a fusermount3 from the store may not mount.
          others = lib.makeBinPath [
            pkgs.sqlite
            pkgs.fuse3
          ];
          program = name: text: {
            type = "app";
            meta.description = name;
            program = lib.getExe (
              pkgs.writeShellApplication {
                inherit name;
                text = ''
                  PATH="''${PATH:+$PATH:}${others}"
                  ${text}
                '';
              }
            );
          };
        in
        {
          default = self.apps.${system}.dev;
          # The cluster is kept in a persistent directory, unless the arguments name another one.
          dev = program "litefs-py-dev" ''
            for argument in "$@"; do
              case $argument in
              --dir | --dir=* | --help | -h) exec ${litefs-py} dev "$@" ;;
              esac
            done
            exec ${litefs-py} dev --dir "''${XDG_STATE_HOME:-$HOME/.local/state}/litefs-py/dev" "$@"
          '';
          # What `make demo` runs, with the program of this flake.
          demo = program "litefs-py-demo" ''
            exec ${lib.getExe pkgs.python3} ${self}/tests/demo/demo.py --program ${litefs-py} "$@"
          '';
        }
      );

      formatter = eachSystem (_: pkgs: pkgs.nixfmt-tree);
    };
}
