# The `unitConfig` of a service that starts only when the file systems of these paths are mounted (systemd.unit(5)).
paths: { RequiresMountsFor = map (path: ''"${path}"'') paths; }
