# The release of LiteFS that our patch fits, without the patch. nixpkgs may have another one.
{
  lib,
  buildGoModule,
  fetchFromGitHub,
}:

buildGoModule (finalAttrs: {
  pname = "litefs";
  version = "0.5.14";

  src = fetchFromGitHub {
    owner = "superfly";
    repo = "litefs";
    rev = "v${finalAttrs.version}";
    hash = "sha256-URwHnOvvz/UnrxoFIuUYpw10uPHgxQf9LPO1xECixDE=";
  };
  vendorHash = "sha256-i0gYhPwcs3dfWy6GANlUl1Nc+dXD8KuAT71FATwxpDo=";

  # A static program, as in the Dockerfile of LiteFS.
  subPackages = [ "cmd/litefs" ];
  ldflags = [
    "-s"
    "-w"
    "-X main.Version=${finalAttrs.version}"
    "-extldflags=-static"
  ];
  tags = [
    "osusergo"
    "netgo"
    "sqlite_omit_load_extension"
  ];
  # Its tests need to mount.
  doCheck = false;

  meta = {
    description = "FUSE file system that replicates SQLite databases from one primary";
    homepage = "https://github.com/superfly/litefs";
    license = lib.licenses.asl20;
    mainProgram = "litefs";
    platforms = lib.platforms.linux;
  };
})
