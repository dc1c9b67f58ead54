# A package of LiteFS with the patch that the daemon needs (docs/internals/litefs.md).
litefs:
litefs.overrideAttrs (old: {
  patches = (old.patches or [ ]) ++ [ ../python/litefs-py/litefs.patch ];
})
