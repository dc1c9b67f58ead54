{
  description = "SQLite on more than one machine: Raft, a FUSE mount, and any unmodified program";

  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-26.11";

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
    in
    {
      overlays.default = import ./nixos/overlay.nix;

      nixosModules.default = ./nixos/module.nix;
      # The modules of the images, for an operator's own flake. `metal` has the drivers, the disk layout and the boot
      # loader, and `cloud` has cloud-init.
      nixosModules.appliance = ./images/appliance.nix;
      nixosModules.metal = ./images/metal.nix;
      nixosModules.cloud = ./images/cloud.nix;

      # `nix flake init -t` of this flake.
      templates.default = {
        path = ./nixos/examples/fleet;
        description = "Vaultwarden on three machines, behind TLS and with a backup";
      };

      packages = eachSystem (
        _: pkgs:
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
      );

      checks = eachSystem (_: pkgs: import ./nixos/checks.nix { inherit self lib pkgs; });

      # Each system takes about 400 MiB to evaluate. `nix flake check` leaves these alone, and `nix build .#NAME` finds them.
      legacyPackages = eachSystem (
        system: pkgs:
        let
          inherit (lib) nixosSystem;
          images = import ./images {
            inherit
              self
              lib
              system
              nixosSystem
              ;
          };
        in
        images
        // import ./nixos/example-checks.nix {
          inherit
            self
            lib
            pkgs
            nixosSystem
            ;
        }
        // (import ./nixos/vm-checks.nix { inherit lib pkgs; }).separate
        // {
          vm-image = import ./nixos/image-check.nix {
            inherit pkgs;
            image = images.image-qemu-efi;
          };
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
