# The files that cargo gets. tests/packaging/test_nix_source.py reads these lists, and shows that they suffice.
{ lib }:

let
  # A change of one of these builds the program again, and so restarts the nodes.
  program = [
    ../.cargo/config.toml
    ../Cargo.lock
    ../Cargo.toml
    ../LICENSE
    ../src
    ../images/packaging/litefs-py.service
    ../images/packaging/litefs-py-apps.service
    ../images/packaging/litefs-py-covers.service
    ../images/packaging/litefs-py-seed.path
    ../images/packaging/litefs-py-seed.service
    ../images/packaging/litefs-py-stop.service
    ../images/packaging/litefs-py-upgrade.service
    ../images/packaging/litefs-py-witness.service
    ../images/packaging/litefs-py.target
    ../images/packaging/exec.conf
    ../python/litefs-py/crate_licenses.py
    # Cargo reads each member of the workspace, and refuses one whose library it cannot find.
    ../tests/fuzz/Cargo.toml
    ../tests/model/Cargo.toml
    ../tests/model/src/lib.rs
    ../tests/record/Cargo.toml
  ];
  # What Clippy and the unit tests need besides, with the Rust files of the tests.
  checks = [
    ../clippy.toml
    ../docs/reference/configuration.md
    ../docs/reference/openapi.json
    ../tests/fixtures
    ../tests/scripts/rust_tests.py
  ];
  rustOfTheTests = lib.fileset.fileFilter (file: file.hasExt "rs") ../tests;

  sourceOf =
    parts:
    lib.fileset.toSource {
      root = ../.;
      fileset = lib.fileset.unions parts;
    };
in
{
  program = sourceOf program;
  checks = sourceOf (program ++ checks ++ [ rustOfTheTests ]);
}
