# A node and an application that fails over. Use the same file on each machine; docs/applications/compose.md has the steps.
name: litefs-py

services:
  node:
    image: litefs-py:0.6.0
    network_mode: host
    # The node tells the programs on its mount apart by their process ids.
    pid: host
    devices: [/dev/fuse]
    # To mount, and to keep programs from writing into the mount point while nothing is mounted.
    cap_add: [SYS_ADMIN, LINUX_IMMUTABLE]
    # Docker's default AppArmor profile forbids mounting.
    security_opt: ["apparmor=unconfined"]
    restart: always
    stop_grace_period: 30s
    volumes:
      - /etc/litefs-py:/etc/litefs-py
      - /var/lib/litefs-py:/var/lib/litefs-py
      - /run/litefs-py:/run/litefs-py
      - /srv/litefs-py:/srv:rshared

  vaultwarden:
    build:
      dockerfile_inline: |
        FROM vaultwarden/server:1.34.3
        COPY --from=litefs-py:0.6.0 /usr/bin/litefs-py /usr/bin/litefs-py
    # The guard is the container's first process. It starts the command only on the machine that has the grant.
    entrypoint:
      - /usr/bin/litefs-py
      - run
      - vaultwarden
      - --api=unix:/run/litefs-py/api.sock
      - --data=/srv/litefs/vaultwarden
      - --listen=:8080
      - --to=127.0.0.1:8222
      - --health=http://127.0.0.1:8222/alive
      - --address=192.168.1.50/24
      - --app-version=1.34.3
      - --
    command: [/start.sh]
    environment:
      DATA_FOLDER: /srv/litefs/vaultwarden
      ROCKET_ADDRESS: 127.0.0.1
      ROCKET_PORT: "8222"
    network_mode: host
    # Only --address needs these.
    cap_add: [NET_ADMIN, NET_RAW]
    # The image's own check would fail on the machines that stand by.
    healthcheck:
      disable: true
    restart: always
    stop_grace_period: 20s
    depends_on:
      node:
        condition: service_healthy
    volumes:
      - /run/litefs-py:/run/litefs-py
      - /srv/litefs-py:/srv:rslave
