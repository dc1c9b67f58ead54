# It only calls make and Nix, and publishes nothing. docs/internals/nix.md describes it.
name: CI

on:
  push:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The tests mount, and boot containers of Debian. They need root on Debian for that, and so does the disk image.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      CARGO_INCREMENTAL: "0"
      # The checkout belongs to another user than the container's.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v6
        with:
          # Some tests read earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: tests/scripts/setup.sh system
      - run: make test
      # Without nixpkgs, `make verify` would skip the tests of the NixOS module.
      - run: tests/scripts/setup.sh packages nixpkgs && test -e target/tools/nixpkgs/source/flake.nix
      - run: make verify
      - run: .venv/bin/pytest -m slow tests/packaging/test_nix_flake.py tests/packaging/test_nix_manual.py
      - if: github.ref_type == 'tag'
        run: make release
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v7
        with:
          name: download
          path: target/download
          if-no-files-found: error

  nix:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      # Each has a machine of its own, for the disk space.
      matrix:
        command:
          - flake check --max-jobs 2
          - build .#vm-image
          - build .#wheels .#container
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # A runner promises 14 GB, and the build of the disk image holds its system four times. No job uses these SDKs.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache && df -h /
      - uses: cachix/install-nix-action@v31
        with:
          enable_kvm: true
      - run: nix ${{ matrix.command }} --print-build-logs
