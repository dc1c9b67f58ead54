# Nix copies this directory into its store, which every user can read, so the secrets and the seed stay outside:
#
#     litefs-py seed cluster.yml --output ../secrets/seed
cluster: home

# Each machine needs its address for good, from its hardware-NAME.nix or from a DHCP reservation.
machines:
  - {name: n1, address: 192.168.1.11}
  - {name: n2, address: 192.168.1.12}
  - {name: n3, address: 192.168.1.13}

backup:
  url: s3://backups/home?region=eu-central-1
  # A file like ~/.aws/credentials.
  credentials: ../secrets/aws
  # Make it with `head -c 32 /dev/urandom | base64`, and keep a copy. Nobody can restore the backup without it.
  key_file: ../secrets/backup.key
