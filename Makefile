# What people and CI call. Each target first installs what it needs, or says what is missing (tests/scripts/setup.sh).
# `make help` lists them.

.DEFAULT_GOAL := help
.PHONY: help build dist wheels static deb oci qcow2 release generate fmt lint test verify torture bench demo setup

# The parts of `make torture` (tests/scripts/torture_parts.py lists them); empty: a sample; --all: all of them.
# The parts of `make bench` (tests/bench/bench.py lists them), and its options: PART='writes reads --quick'.
PART ?=
# Some steps of `make lint`, `make test` or `make verify`, such as STEPS='files nemesis'; empty: all.
STEPS ?=
# Another machine than this one, of `make wheels`.
ARCH ?=
# Runs Cargo with the compiled dependencies from the user's cache directory.
CACHED = python3 tests/scripts/cached.py

help: ## this list
	@grep -hE '^[a-z0-9]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9]+):.*## /\1\t/' | expand -t 12

setup: ## installs everything that any target needs
	@tests/scripts/setup.sh

build: ## the program, for release: target/release/litefs-py
	@tests/scripts/setup.sh rust
	$(CACHED) release cargo build --locked --release

dist: ## the program as it is shipped: target/dist/litefs-py; some minutes
	@tests/scripts/setup.sh rust
	$(CACHED) dist cargo build --locked --profile dist

wheels: ## wheels of the Python packages and the sdist, into python/dist; ARCH=aarch64: for that machine
	@tests/scripts/setup.sh rust uv litefs static $(filter aarch64,$(ARCH))
	cd python && .venv/bin/python tools/wheels.py $(if $(ARCH),--arch $(ARCH))

static: ## the shipped program without any library: target/MACHINE-unknown-linux-musl/dist/litefs-py
	@tests/scripts/setup.sh rust static
	$(CACHED) dist cargo build --locked --profile dist --target $$(uname -m)-unknown-linux-musl

deb: static ## the Debian package: target/packages/litefs-py_VERSION_ARCH.deb
	@tests/scripts/setup.sh packages litefs
	python3 images/packaging/deb.py

oci: static ## the container image: target/packages/litefs-py_VERSION_ARCH.oci.tar
	@tests/scripts/setup.sh packages litefs
	python3 images/packaging/oci.py

qcow2: deb ## the disk of a machine, for BIOS and UEFI: target/packages/litefs-py_VERSION_ARCH.qcow2
	@tests/scripts/setup.sh images
	python3 images/packaging/qcow2.py

release: ## all that a user would download, for x86-64 and aarch64, into target/download; as root; about 45 minutes
	@tests/scripts/setup.sh rust uv litefs static packages images aarch64
	python3 images/packaging/release.py

generate: ## renews the generated files: reference pages, Python's models and its async client
	@tests/scripts/setup.sh rust uv nixpkgs
	$(CACHED) debug cargo build-for-tests
	tests/scripts/generate.sh

fmt: ## formats all code
	@tests/scripts/setup.sh rust lints python uv
	cargo fmt --all
	.venv/bin/ruff format images tests vm-tests vm-tests/run
	cd python && .venv/bin/ruff format

lint: ## formatting, clippy, dependencies, Python, shell and Nix; changes nothing
	@tests/scripts/setup.sh system rust lints packages
	@python3 tests/scripts/steps.py lint $(STEPS)

test: ## the tests that need only Rust, a C compiler and Python
	@tests/scripts/setup.sh test rust
	@python3 tests/scripts/steps.py test $(STEPS)

verify: ## the other tests and lints that CI runs; needs root, /dev/fuse and apt
	@tests/scripts/setup.sh verify system rust lints
	@python3 tests/scripts/steps.py verify $(STEPS)

torture: ## a fresh sample of the grids and long runs, for two hours; PART=nemesis-3 for one part, PART=--all for all
	@tests/scripts/setup.sh system rust python uv web restic go litefs s3 ntfy static packages nixpkgs images aarch64
	@python3 tests/scripts/torture.py $(PART)

bench: static ## measures beside plain SQLite, into tests/bench/results; about an hour, 40 GB; PART='writes --quick'
	@tests/scripts/setup.sh system rust uv litefs s3 real keepalived gluster
	python3 tests/bench/bench.py $(PART)

demo: ## three nodes, real data and a web application, with machines killed; needs /dev/fuse and sqlite3
	@tests/scripts/setup.sh demo rust
	$(CACHED) demo cargo build --locked --profile demo
	python3 tests/demo/demo.py --program target/demo/litefs-py
