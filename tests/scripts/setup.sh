#!/usr/bin/env bash
# Installs what the other targets need, with the usual package clients. It is idempotent, and prints only what it
# installs.
#
#   tests/scripts/setup.sh PART...
#     system  what the daemon and its tests use: FUSE, SQLite, Python, nft, a C compiler
#     rust    the toolchain of rust-toolchain.toml
#     lints   its rustfmt and clippy
#     test    installs nothing: says in one line what this machine lacks for `make test`
#     verify  the same for the privileges of `make verify`
#     demo    the same for `make demo`; as root on Debian, it installs the programs that the demo uses
#     python  .venv with tests/requirements.txt
#     uv      python/.venv with the Python packages and their tools, by uv
#     nextest  cargo-nextest in target/tools
#     web     nginx and Chromium, for the page and the examples of python/
#     restic  Debian's package, for the tests that copy databases
#     go      Go's LTX module, for the test that exchanges LTX files with it
#     litefs  LiteFS in target/tools, built by Go, for the packages and the tests of that engine
#     s3      MinIO in target/tools/minio, for the tests of the backup; needs micromamba
#     ntfy    its server in target/tools, for the tests of the messages; needs micromamba
#     static  the target of static programs, and a C compiler for it
#     aarch64  the same for that machine, by Zig of PyPI in target/tools/zig
#     packages  what packages are built and tried with
#     images  what the disk image is made of, and started with
#     nix     deadnix and nixfmt in target/tools
#     nixpkgs  the locked nixpkgs if Nix can fetch it, and then a Nix that can evaluate all of it; needs root
#     sandbox  that Nix, and the tools that are lent to its sandbox; needs root
#     actions  actionlint in target/tools; without micromamba, Go builds it
#     deny    cargo-deny in target/tools
#     posix   pjdfstest and fsx in target/tools, always compiled
#     keepalived  Debian's package, for the benchmark
#     gluster  Debian's GlusterFS, for the benchmark
#     applications  Gitea, ChromaDB and Prometheus in target/tools; Gitea needs micromamba
#     real    Gitea, PocketBase and Wagtail in target/tools, for the benchmark
#
# Tools, and whatever else does not depend on our source, are kept in $XDG_CACHE_HOME/litefs-py or ~/.cache/litefs-py under
# their versions, and target has links to them. That directory can be deleted at any time.
#
# Tools that are written in Rust come from conda-forge if the machine has micromamba. Otherwise they are compiled,
# which takes some minutes. The parts from `web` to `images` only warn about what they cannot install; the tests that
# need it then fail.
set -euo pipefail
cd "$(dirname "$0")/../.."

CACHE=${XDG_CACHE_HOME:-~/.cache}/litefs-py
# The scripts that fill these directories of target store each entry with its version or a hash of its inputs.
KEPT=(debian dependencies django earlier litestream pythons results sqlite-programs tools/litefs)

UV=0.14.1
CARGO_DENY=0.19.0
NEXTEST=0.9.132
MINIO_SERVER=2025.01.20.14.49.07
MINIO_CLIENT=2025.08.13.08.35.41
NTFY=2.21.0
ACTIONLINT=1.7.12
DEADNIX=1.3.1
NIXFMT=0.5.3
NIX_PYTHON=3.14
ZIG=0.17.1
ZIGBUILD=0.24.1
PJDFSTEST=0.2.2
FSX=0.3.2
GITEA=1.25.5
POCKETBASE=0.30.0

say() { printf 'setup: %s\n' "$*"; }
fail() {
    printf 'setup: %s\n' "$*" >&2
    exit 1
}

# Without a cache directory that can be written, everything stays below target.
link_cache() {
    local name
    if ! mkdir -p "$CACHE/tools" 2>/dev/null || [[ ! -w $CACHE ]]; then
        CACHE=$PWD/target/cache
    fi
    mkdir -p target/tools/bin
    for name in "${KEPT[@]}"; do
        mkdir -p "$CACHE/$name"
        [[ -e target/$name ]] || ln -sfn "$CACHE/$name" "target/$name"
    done
}

# Links target/tools/$1 to the cache's directory for its version $2. The other arguments are a command that fills the
# directory, and gets its path as the last argument. It runs once, even if several checkouts ask at the same time.
cached() {
    local name=$1 directory=$CACHE/tools/$1-$2
    shift 2
    (
        flock 9
        [[ -e $directory/.complete ]] && exit
        say "installing ${directory##*/}"
        rm -rf "$directory"
        "$@" "$directory" && touch "$directory/.complete"
    ) 9>"$directory.lock" || return
    [[ -L target/tools/$name ]] || rm -rf "target/tools/$name"
    ln -sfn "$directory" "target/tools/$name"
}

# The same for a directory whose program bin/$1 also belongs into target/tools/bin.
cached_program() {
    cached "$@" && ln -sfn "../$1/bin/$1" "target/tools/bin/$1"
}

# Installs Debian packages. It waits while another apt is running, because the build would differ without them.
debian() {
    local said end=$((SECONDS + 1800))
    while ! said=$(
        export LC_ALL=C DEBIAN_FRONTEND=noninteractive
        apt-get update -qq 2>&1 || true
        apt-get install -y -qq --no-install-recommends "$@" 2>&1 >/dev/null
    ); do
        if [[ $said != *"Could not get lock"* && $said != *"Unable to acquire"* ]]; then
            printf '%s\n' "$said" >&2
            return 1
        fi
        ((SECONDS < end)) || fail "another apt has been at work for half an hour; try again when it is done"
        say "another apt is at work: waiting for it"
        sleep 10
    done
}

# Prints the Debian package of each missing command or Python module.
system_missing() {
    local pair
    for pair in fusermount3:fuse3 sqlite3:sqlite3 python3:python3 nft:nftables ip:iproute2 \
        pkg-config:pkg-config cc:build-essential patch:patch rsync:rsync mkfs.btrfs:btrfs-progs \
        strace:strace curl:curl openssl:openssl; do
        PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%%:*}" >/dev/null || echo "${pair#*:}"
    done
    if ! command -v uv >/dev/null && ! python3 -c 'import ensurepip, venv' 2>/dev/null; then
        echo python3-venv
    fi
}

setup_system() {
    local missing
    mapfile -t missing < <(system_missing)
    if ((${#missing[@]} > 0)); then
        if ! command -v apt-get >/dev/null || [[ $(id -u) != 0 ]]; then
            fail "missing: ${missing[*]} (Debian's names). Install them, or run this as root on Debian."
        fi
        say "apt-get install ${missing[*]}"
        debian "${missing[@]}"
    fi
    [[ -e /dev/fuse ]] || say "no /dev/fuse: the tests that mount, the demo and the benchmarks will fail"
}

has() { command -v "$1" >/dev/null; }

# rustup reads rust-toolchain.toml and installs what is missing when a tool is first called.
setup_rust() {
    has cargo || fail "no cargo. Install Rust by rustup, or your system's package of Rust 1.100 or later."
}

setup_lints() {
    if ! cargo fmt --version >/dev/null 2>&1 || ! cargo clippy --version >/dev/null 2>&1; then
        has rustup || fail "no rustfmt or clippy, and no rustup to install them"
        say "rustup component add rustfmt clippy"
        rustup component add rustfmt clippy
    fi
}

# Fails with one line if the target $1 of make lacks anything. The other arguments say what.
require() {
    local target=$1 line
    shift
    (($# > 0)) || return 0
    printf -v line '%s, ' "$@"
    fail "for make $target, this machine lacks: ${line%, }"
}

# The next three functions each print a line for each thing that the machine lacks.
lacking_to_build() {
    has cargo || echo "Rust 1.100 or later (https://rustup.rs)"
    has "${CC:-cc}" || echo "a C compiler"
}

lacking_python() {
    python3 -c 'import sqlite3, sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || echo "Python 3.11 or later"
}

lacking_to_mount() {
    local name value
    if [[ ! -c /dev/fuse ]]; then
        echo "/dev/fuse"
    elif ! (: <>/dev/fuse) 2>/dev/null; then
        echo "permission to open /dev/fuse"
    fi
    # capabilities(7): without bit 21 in the bounding set, neither root nor fusermount3 can mount.
    while read -r name value; do
        [[ $name != CapBnd: ]] || ((0x$value >> 21 & 1)) || echo "the capability CAP_SYS_ADMIN"
    done </proc/self/status
}

setup_test() {
    local lacking
    mapfile -t lacking < <(
        lacking_to_build
        ! has cargo || has rustup || has rustfmt || echo "rustfmt"
        lacking_python
        ! has python3 || has uv || python3 -c 'import ensurepip, venv' 2>/dev/null ||
            echo "Python's module venv (Debian's python3-venv)"
    )
    require test "${lacking[@]}"
}

setup_verify() {
    local lacking
    mapfile -t lacking < <(
        ((EUID == 0)) || echo "root"
        lacking_to_mount
    )
    require verify "${lacking[@]}"
}

setup_demo() {
    local lacking packages=()
    has "${CC:-cc}" || packages+=(build-essential)
    has python3 || packages+=(python3)
    has sqlite3 || packages+=(sqlite3)
    # Nothing is installed on a machine that could not run the demo afterwards.
    if ((EUID == 0 && ${#packages[@]} > 0)) && has apt-get && has cargo && [[ -z $(lacking_to_mount) ]]; then
        say "apt-get install ${packages[*]}"
        debian "${packages[@]}" || true
    fi
    mapfile -t lacking < <(
        lacking_to_build
        lacking_python
        has sqlite3 || echo "the sqlite3 shell"
        lacking_to_mount
        if ((EUID != 0)); then
            has fusermount3 || echo "fusermount3 (the package fuse3)"
        fi
    )
    require demo "${lacking[@]}"
}

python_version() { python3 -c 'import platform; print("python" + platform.python_version())'; }

# Makes an environment of Python in the last argument. The others are for pip.
pip_into() {
    local directory=${*: -1}
    python3 -m venv "$directory" &&
        "$directory/bin/python" -m pip install --quiet --disable-pip-version-check "${@:1:$#-1}"
}

# An environment of Python in target/tools/$1, with the requirements in the file $2.
cached_venv() {
    cached "$1" "$(python_version)-$(sha256sum <"$2" | cut -c1-12)" pip_into -r "$2"
}

# uv takes the Python of .python-version from this machine, or downloads it.
run_uv() {
    if has uv; then
        uv "$@"
    else
        cached uv "$UV" pip_into "uv==$UV" >&2 && target/tools/uv/bin/uv "$@"
    fi
}

setup_python() {
    local wanted
    wanted=$(cat .python-version tests/requirements.txt | sha256sum)
    [[ -x .venv/bin/python && $(cat .venv/.requirements 2>/dev/null) == "$wanted" ]] && return
    say "making .venv with tests/requirements.txt"
    run_uv venv --quiet --clear .venv
    run_uv pip install --quiet --python .venv/bin/python -r tests/requirements.txt
    printf '%s\n' "$wanted" >.venv/.requirements
}

setup_uv() {
    local wanted
    wanted=$(cat .python-version python/uv.lock python/pyproject.toml python/*/pyproject.toml | sha256sum)
    [[ -x python/.venv/bin/python && $(cat python/.venv/.locked 2>/dev/null) == "$wanted" ]] && return
    say "making python/.venv of python/uv.lock"
    run_uv sync --quiet --locked --project python --python "$(<.python-version)"
    printf '%s\n' "$wanted" >python/.venv/.locked
}

setup_web() {
    local missing=()
    PATH="$PATH:/usr/sbin" command -v nginx >/dev/null || missing+=(nginx-light)
    command -v chromium >/dev/null || missing+=(chromium)
    optional "${missing[@]}"
}

setup_restic() {
    has restic || optional restic
}

setup_go() {
    # The test itself has no network.
    (cd tests/ltx_go && GOTOOLCHAIN=local go mod download) || say "missing: Go 1.27 or later (https://go.dev/dl)"
}

# The tests run the same LiteFS as the packages contain.
setup_litefs() {
    local built
    if built=$(python3 python/litefs-py/build_litefs.py); then
        ln -sfn "$built" target/tools/bin/litefs
    else
        say "missing: LiteFS. Install Go 1.27 or later, or put litefs on PATH."
    fi
}

# Installs packages of conda-forge into the last argument.
conda_into() {
    micromamba create --quiet --yes --prefix "${*: -1}" --override-channels --channel conda-forge "${@:1:$#-1}" >/dev/null
}

setup_s3() {
    if command -v micromamba >/dev/null; then
        cached minio "$MINIO_SERVER-$MINIO_CLIENT" conda_into "minio-server=$MINIO_SERVER" "minio-client=$MINIO_CLIENT"
    elif ! command -v minio >/dev/null; then
        say "missing: MinIO. Install micromamba, or put minio and mc on PATH."
    fi
}

setup_ntfy() {
    if has micromamba; then
        cached_program ntfy "$NTFY" conda_into "ntfy=$NTFY"
    elif ! has ntfy; then
        say "missing: ntfy. Install micromamba, or put ntfy on PATH."
    fi
}

# Prints the Debian package of each missing command that the tests of the packages need.
trying_missing() {
    local pair
    for pair in systemd-nspawn:systemd-container mmdebstrap:mmdebstrap crun:crun \
        nix-instantiate:nix-bin dpkg-deb:dpkg dpkg-source:dpkg-dev tclsh:tcl readelf:binutils qemu-aarch64-static:qemu-user-static \
        skopeo:skopeo sfdisk:fdisk mkfs.vfat:dosfstools mkfs.ext4:e2fsprogs musl-gcc:musl-tools; do
        PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%%:*}" >/dev/null || echo "${pair#*:}"
    done
    [[ -e /usr/share/ca-certificates/mozilla ]] || echo ca-certificates
}

# Prints the Debian package of each missing command that builds or boots a disk image.
image_missing() {
    local pair
    for pair in mmdebstrap:mmdebstrap mkfs.ext4:e2fsprogs mkfs.vfat:dosfstools sfdisk:fdisk mcopy:mtools \
        grub-mkimage:grub-common qemu-img:qemu-utils qemu-system-x86_64:qemu-system-x86 \
        ssh-keygen:openssh-client depmod:kmod; do
        PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%%:*}" >/dev/null || echo "${pair#*:}"
    done
    [[ -e /usr/lib/grub/i386-pc ]] || echo grub-pc-bin
    [[ -e /usr/lib/grub/x86_64-efi ]] || echo grub-efi-amd64-bin
    [[ -e /usr/share/ovmf/OVMF.fd ]] || echo ovmf
}

# Installs Rust's standard library for static programs of an architecture.
static_target() {
    local target=$1-unknown-linux-musl
    command -v rustup >/dev/null || return 0
    grep -qx "$target" <<<"$(rustup target list --installed)" && return
    say "rustup target add $target"
    rustup target add "$target" || say "without it, no static program for $1"
}

setup_static() {
    static_target "$(uname -m)"
    # SQLite and ring are C: they need a compiler for that target.
    command -v musl-gcc >/dev/null || optional musl-tools
}

setup_aarch64() {
    static_target aarch64
    [[ $(uname -m) == aarch64 ]] && return
    cached zig "$ZIG-$ZIGBUILD-$(python_version)" pip_into "ziglang==$ZIG" "cargo-zigbuild==$ZIGBUILD" ||
        say "no Zig: no program for aarch64"
}

setup_packages() {
    local missing
    mapfile -t missing < <(trying_missing)
    optional "${missing[@]}"
    prometheus_program promtool
}

# Installing Debian's package would start a Prometheus server, so only the program $1 is taken from it.
prometheus_program() {
    has "$1" && return
    cached_program "$1" "debian-$(cut -d. -f1 /etc/debian_version 2>/dev/null | tr / -)" unpack_prometheus "$1" ||
        say "missing: $1. The tests that need it cannot run."
}

unpack_prometheus() {
    mkdir -p "$2/bin" && cd "$2" && apt-get download -qq -o APT::Sandbox::User=root prometheus &&
        dpkg-deb -x ./*.deb package && mv "package/usr/bin/$1" bin/ && rm -r package ./*.deb
}

setup_images() {
    local missing
    mapfile -t missing < <(image_missing)
    optional "${missing[@]}"
}

# Installs optional Debian packages, and continues if they are unavailable.
optional() {
    (($# > 0)) || return 0
    if command -v apt-get >/dev/null && [[ $(id -u) == 0 ]]; then
        say "apt-get install $*"
        debian "$@" && return
    fi
    say "missing: $* (Debian's names). The tests that need them cannot run."
}

# The program $1 of the crate $2 in version $3. It runs for seconds, so it is not worth optimising.
crate() {
    CARGO_PROFILE_DEV_DEBUG=false cached_program "$1" "$3" cargo install --quiet --debug --locked --version "$3" "$2" --root
}

# The same for a program that conda-forge has under the name of its crate, in the same version.
prebuilt() {
    if has micromamba; then
        cached_program "$1" "$2" conda_into "$1=$2"
    else
        crate "$1" "$1" "$2"
    fi
}

setup_nextest() {
    prebuilt cargo-nextest "$NEXTEST"
}

setup_nix() {
    prebuilt deadnix "$DEADNIX"
    crate nixfmt nixfmt_rs "$NIXFMT"
}

# nixpkgs needs Nix 2.18, and Debian 12 has 2.8. So the Nix of Debian 13 runs here with its own libraries.
unpack_nix() {
    local name libraries
    mkdir -p "$1/bin"
    mmdebstrap --quiet --variant=extract --include=nix-bin trixie "$1/debian" || return
    libraries=$1/debian/usr/lib/$(uname -m)-linux-gnu
    for name in nix nix-build nix-env nix-instantiate nix-store; do
        printf '#!/bin/sh\nexec %q --library-path %q --argv0 %s %q "$@"\n' \
            "$libraries"/ld-linux-*.so.? "$libraries:$1/debian/usr/lib" "$name" "$1/debian/usr/bin/nix" >"$1/bin/$name"
        chmod +x "$1/bin/$name"
    done
}

# Prints a field of the lock of nixpkgs.
locked() {
    python3 -c 'import json, sys; print(json.load(open("flake.lock"))["nodes"]["nixpkgs"]["locked"][sys.argv[1]])' "$1"
}

# Nix compares the tree with the lock's hash, so a mirror may serve it. Without a network, it gives up within seconds.
fetch_nixpkgs() {
    local path url
    url=${LITEFS_PY_TEST_NIXPKGS_URL:-https://github.com/$(locked owner)/$(locked repo)/archive/$(locked rev).tar.gz}
    path=$(nix-instantiate --store "$1/store" --option build-users-group "" --option fsync-metadata false \
        --option connect-timeout 5 --option stalled-download-timeout 15 --option download-attempts 1 \
        --option substituters "" --read-write-mode --eval --argstr url "$url" --argstr sha256 "$(locked narHash)" \
        --expr '{ url, sha256 }: fetchTarball { inherit url sha256; }') || return
    mv "$1/store${path//\"/}" "$1/source" && chmod -R u+w "$1" && rm -rf "$1/store"
}

setup_nixpkgs() {
    if [[ -z ${LITEFS_PY_TEST_NIXPKGS:-} ]] && ! cached nixpkgs "$(locked rev)" fetch_nixpkgs; then
        rm -f target/tools/nixpkgs
        say "missing: the locked nixpkgs, so the tests of the NixOS module are skipped. LITEFS_PY_TEST_NIXPKGS can name a copy."
        return
    fi
    cached nix debian-13 unpack_nix
}

locked_packages_into() {
    run_uv export --quiet --locked --project python --no-emit-workspace --no-hashes |
        run_uv pip install --quiet --python target/tools/nix-python/bin/python --prefix "$1" \
            -r - -r tests/packaging/sandbox/requirements.txt
}

setup_sandbox() {
    local wanted
    has mmdebstrap || optional mmdebstrap
    has patchelf || optional patchelf
    has file || optional file
    has jq || optional jq
    has pigz || optional pigz
    cached nix debian-13 unpack_nix
    has micromamba || fail "no micromamba, which installs the version of Python that nixpkgs has"
    cached nix-python "$NIX_PYTHON" conda_into "python=$NIX_PYTHON"
    setup_uv
    wanted=$(cat python/uv.lock tests/packaging/sandbox/requirements.txt | sha256sum | cut -c1-12)
    cached nix-python-packages "$NIX_PYTHON-$wanted" locked_packages_into
}

setup_actions() {
    if has micromamba; then
        cached_program actionlint "$ACTIONLINT" conda_into "actionlint=$ACTIONLINT"
    else
        cached_program actionlint "$ACTIONLINT" build_actionlint
    fi
}

build_actionlint() {
    GOBIN=$1/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$ACTIONLINT"
}

setup_deny() {
    prebuilt cargo-deny "$CARGO_DENY"
}

setup_posix() {
    crate pjdfstest pjdfstest "$PJDFSTEST"
    crate fsx fsx "$FSX"
}

# Its service does not start without a configuration, and the package brings none.
setup_keepalived() {
    PATH="$PATH:/usr/sbin" command -v keepalived >/dev/null || optional keepalived
}

# Debian's package neither enables nor starts its service.
setup_gluster() {
    PATH="$PATH:/usr/sbin" command -v glusterd >/dev/null || optional glusterfs-server
}

install_gitea() {
    if command -v micromamba >/dev/null; then
        cached gitea "$GITEA" conda_into "gitea=$GITEA"
    elif ! command -v gitea >/dev/null; then
        say "missing: Gitea. Install micromamba, or put gitea on PATH."
    fi
}

setup_real() {
    install_gitea
    cached_venv wagtail tests/bench/requirements.txt
    cached pocketbase "$POCKETBASE-json1" build_pocketbase || say "missing: PocketBase, which needs a recent Go."
}

# With the JSON decoder of Go 1.27, this release overflows its stack in `Collection.UnmarshalJSON`.
build_pocketbase() {
    GOEXPERIMENT=nojsonv2 GOBIN=$1 go install "github.com/pocketbase/pocketbase/examples/base@v$POCKETBASE"
}

setup_applications() {
    install_gitea
    cached_venv chromadb tests/applications/requirements.txt
    prometheus_program prometheus
}

(($# > 0)) || set -- system rust lints python uv nextest web restic go litefs s3 ntfy static packages deny nix actions
for part in "$@"; do
    declare -F "setup_$part" >/dev/null || fail "there is no part '$part'; see the head of this file"
    # These parts only say what is missing, and need nothing but bash for that.
    [[ $part =~ ^(test|verify|demo)$ ]] || link_cache
    "setup_$part"
done
