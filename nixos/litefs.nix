# LiteFS as the wheel and the container carry it: the static program with our patch, and the licences of all its modules.
{
  binutils,
  callPackage,
  runCommand,
}:

let
  litefs = callPackage ./pinned-litefs.nix { };
  patched = import ./patch-litefs.nix litefs;
in
runCommand "litefs-py-litefs-${litefs.version}" { nativeBuildInputs = [ binutils ]; } ''
  install -D ${patched}/bin/litefs $out/litefs
  readelf --program-headers $out/litefs > headers
  if grep INTERP headers; then
    echo "${patched}/bin/litefs is linked dynamically, so it would not run outside of Nix" >&2
    exit 1
  fi

  install -Dm644 ${litefs.src}/LICENSE $out/licenses/github.com/superfly/litefs/LICENSE
  cd ${litefs.goModules}
  find . -type f -regextype posix-extended -regex '.*/(LICEN[CS]E|COPYING|NOTICE|PATENTS)(\.md|\.txt)?' \
    -exec install -Dm644 {} $out/licenses/{} ';'
''
