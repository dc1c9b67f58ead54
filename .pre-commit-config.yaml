# Local hooks only: nothing is fetched. `.venv/bin/pre-commit install` once; the tools come by
# `make setup`.
repos:
  - repo: local
    hooks:
      - id: fmt
        name: cargo fmt
        entry: cargo fmt --all --check
        language: system
        types: [rust]
        pass_filenames: false
      - id: clippy
        name: cargo clippy
        entry: cargo clippy --workspace --all-targets -- -D warnings
        language: system
        types: [rust]
        pass_filenames: false
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check
        language: system
        types: [python]
      - id: python-types
        name: mypy and import-linter in python/
        entry: bash -c 'cd python && .venv/bin/mypy && .venv/bin/lint-imports'
        language: system
        files: ^python/.*\.(py|toml)$
        pass_filenames: false
      - id: python-unit
        name: unit tests of python/
        entry: bash -c 'cd python && .venv/bin/pytest -q'
        language: system
        files: ^python/
        pass_filenames: false
      - id: shellcheck
        name: shellcheck
        entry: .venv/bin/shellcheck
        language: system
        types: [shell]
      - id: nix
        name: nix-instantiate --parse
        entry: bash -c 'command -v nix-instantiate >/dev/null || { echo "no nix here; not checked"; exit 0; }; nix-instantiate --parse "$@" >/dev/null' --
        language: system
        types: [nix]
        verbose: true
      - id: nixfmt
        name: nixfmt
        entry: target/tools/bin/nixfmt --check
        language: system
        types: [nix]
      - id: deadnix
        name: deadnix
        entry: target/tools/bin/deadnix --fail
        language: system
        types: [nix]
