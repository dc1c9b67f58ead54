# A Django site on three nodes, behind a proxy. docs/applications/django-in-compose.md has the commands and the variables.
name: notes

x-hosts: &hosts
  N1: ${N1:-n1}
  N2: ${N2:-n2}
  N3: ${N3:-n3}

x-node: &node
  build:
    context: .
    additional_contexts:
      wheels: ../../dist
  environment:
    <<: *hosts
    ENGINE: ${ENGINE:-}
  # Other hosts reach these at ADDRESS. Without it, they get free ports on the loopback address.
  ports:
    - "${ADDRESS:-127.0.0.1}:${ADDRESS:+4320}:4320"
    - "${ADDRESS:-127.0.0.1}:${ADDRESS:+4321}:4321"
    - "${ADDRESS:-127.0.0.1}:${ADDRESS:+8000}:8000"
  # Only the node, which runs as root, can use these, to mount and to protect the mount point. Docker's default AppArmor
  # profile forbids mounting.
  devices: [/dev/fuse]
  cap_add: [SYS_ADMIN, LINUX_IMMUTABLE]
  security_opt: ["apparmor=unconfined", "no-new-privileges=true"]
  restart: unless-stopped
  stop_grace_period: 50s
  depends_on:
    secrets:
      condition: service_completed_successfully

services:
  n1:
    <<: *node
    hostname: n1
    volumes: ["n1:/var/lib/litefs-py", "secrets:/secrets:ro"]
  n2:
    <<: *node
    hostname: n2
    volumes: ["n2:/var/lib/litefs-py", "secrets:/secrets:ro"]
  n3:
    <<: *node
    hostname: n3
    volumes: ["n3:/var/lib/litefs-py", "secrets:/secrets:ro"]

  proxy:
    image: haproxy:3.0
    environment: *hosts
    ports: ["${ADDRESS:-127.0.0.1}:8080:8080"]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    restart: unless-stopped

  # It stores SECRET, or else a random one, and exits.
  secrets:
    image: python:3.15-slim
    command: [python, /store_secrets.py]
    environment:
      SECRET: ${SECRET:-}
    network_mode: none
    volumes: ["./store_secrets.py:/store_secrets.py:ro", "secrets:/secrets"]

volumes:
  n1:
  n2:
  n3:
  secrets:
