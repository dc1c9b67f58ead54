#!/usr/bin/env bash
# Renews each generated file from its source. `make generate` builds the program and then calls this.
set -euo pipefail
cd "$(dirname "$0")/../.."
program=$PWD/target/debug/litefs-py

# Replaces a file of docs/reference with the output of a command, if that succeeds.
renew() {
    local file=docs/reference/$1 text
    text=$("${@:2}")
    printf '%s\n' "$text" >"$file"
}

renew configuration.md "$program" config docs
renew openapi.json "$program" openapi
renew commands.md env LITEFS_PY="$program" python3 tests/scripts/commands.py
"$program" config schema | python/.venv/bin/python python/tools/settings.py
python/.venv/bin/python python/tools/settings_docs.py
python/.venv/bin/python python/tools/answers.py
python/.venv/bin/python python/tools/async_client.py
# This is last, because it fails on a machine that cannot fetch nixpkgs.
renew nix-options.md python3 tests/scripts/nix_options.py
