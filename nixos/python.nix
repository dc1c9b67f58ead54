# The three Python packages, for `pythonPackagesExtensions`. The output `dist` of each has the wheel. litefs-py carries
# the program that the machine has anyway. With `isPortable` it carries the static one, which also runs outside of Nix.
final: _:
let
  inherit (final) pkgs;
  litefs = pkgs.callPackage ./litefs.nix { };
  programOf = isPortable: (if isPortable then pkgs.pkgsStatic else pkgs).litefs-py;
  programs = isPortable: {
    LITEFS_PY_BINARY = "${programOf isPortable}/bin/litefs-py";
    LITEFS_PY_LICENSES = "${programOf isPortable}/share/doc/litefs-py/litefs-py-licenses.txt";
    LITEFS_PY_LITEFS = "${litefs}/litefs";
    LITEFS_PY_LITEFS_LICENSES = "${litefs}/licenses";
  };

  package =
    name: dependencies: environment:
    final.callPackage (
      {
        lib,
        buildPythonPackage,
        hatchling,
        isPortable ? false,
      }:
      let
        source = ../python + "/${name}";
        inherit (lib.importTOML (source + "/pyproject.toml")) project;
      in
      buildPythonPackage {
        pname = project.name;
        inherit (project) version;
        pyproject = true;
        src = lib.fileset.toSource {
          root = source;
          fileset = lib.fileset.difference source (lib.fileset.maybeMissing (source + "/tests"));
        };
        env = environment isPortable;
        build-system = [ hatchling ];
        inherit dependencies;
        # nixos/checks.nix tests all three packages together.
        doCheck = false;
        pythonImportsCheck = [ (lib.replaceStrings [ "-" ] [ "_" ] name) ];
        meta = {
          inherit (project) description;
          license = lib.licenses.mit;
          platforms = lib.platforms.linux;
        };
      }
    ) { };
in
{
  litefs-py = package "litefs-py" [
    final.httpx
    final.pydantic
    final.pyyaml
  ] programs;
  litefs-django = package "litefs-django" [ final.django final.litefs-py ] (_: { });
  litefs-fastapi = package "litefs-fastapi" (
    [
      final.litefs-py
      final.sqlalchemy
    ]
    ++ final.sqlalchemy.optional-dependencies.asyncio
  ) (_: { });
}
