# A package of LiteFS with the patch that the daemon needs (docs/internals/litefs.md). The patch goes by line numbers.
litefs:
if litefs.version != "0.5.14" then
  throw "litefs-py needs LiteFS 0.5.14, not ${litefs.version}; remove services.litefs-py.litefsPackage"
else
  litefs.overrideAttrs (old: {
    patches = (old.patches or [ ]) ++ [ ../python/litefs-py/litefs.patch ];
  })
