# An overlay with a Python and its packages from this machine. Each package brings only what it depends on, so a test
# fails if it imports one that nixos/checks.nix does not name.
{ machine }:
final: prev:

let
  inherit (prev) lib;
  inherit (machine.python) prefix version;
  executable = "python${version}";
  sitePackages = "lib/${executable}/site-packages";
  attribute = "python${lib.replaceStrings [ "." ] [ "" ] version}";

  # It keeps what nixpkgs passes through its own Python: the set of packages, the hooks and `withPackages`.
  interpreter =
    real:
    final.stdenvNoCC.mkDerivation {
      inherit (real) pname version passthru;
      dontUnpack = true;
      dontStrip = true;
      dontPatchELF = true;
      setupHook = final.python-setup-hook sitePackages;
      installPhase = ''
        install -Dt $out/bin ${prefix}/bin/${executable}
        ln -s ${executable} $out/bin/python3
        ln -s ${executable} $out/bin/python
        install -Dm644 ${final.path + "/pkgs/development/interpreters/python/sitecustomize.py"} \
          $out/${sitePackages}/sitecustomize.py
        find ${prefix}/lib/${executable} -mindepth 1 -maxdepth 1 ! -name site-packages \
          -exec ln -st $out/lib/${executable} {} +
      '';
      meta.mainProgram = executable;
      meta.platforms = lib.platforms.linux;
    };

  # The hook that installs a wheel needs this option. The patch also has a part for tests, which are not there.
  patchInstaller = ''
    sed '/^diff --git a.tests/,$d' ${
      final.path + "/pkgs/development/python-modules/installer/cross.patch"
    } |
      patch -p2 -d ${sitePackages}
  '';

  packages =
    ours: theirs:
    let
      lent = lib.mapAttrs (
        pname: package:
        ours.buildPythonPackage {
          inherit pname;
          inherit (package) version;
          pyproject = false;
          dontUnpack = true;
          dontPatchELF = true;
          catchConflicts = false;
          dependencies = map (name: lent.${name}) package.dependencies;
          optional-dependencies = theirs.${pname}.optional-dependencies or { };
          installPhase = ''
            mkdir $out
            cd ${machine.python.packages}
            xargs -d '\n' cp --parents -t $out <${builtins.toFile "files" (lib.concatLines package.files)}
            cd $out
            for script in bin/*; do sed -i "1s|^#!.*python.*|#!${ours.python.interpreter}|" $script; done
            ${lib.optionalString (pname == "installer") patchInstaller}
            python -m compileall -qq lib || true
          '';
        }
      ) machine.python.distributions;
    in
    builtins.intersectAttrs theirs lent;
in
{
  ${attribute} = prev.${attribute}.override {
    stdenv = final.stdenv // {
      mkDerivation = arguments: interpreter (lib.fix (self: arguments self // { finalPackage = null; }));
    };
  };
  python3 = final.${attribute};
  python3Packages = final.python3.pkgs;
  pythonPackagesExtensions = prev.pythonPackagesExtensions ++ [ packages ];
}
