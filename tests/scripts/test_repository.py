"""The layout of the repository."""

from steps import git_files

TOP_LEVEL = {
    "docs", "images", "nixos", "python", "src", "tests", "vm-tests",
    "CHANGELOG.md", "LICENSE", "Makefile", "README.md", "ROADMAP.md",
    "Cargo.lock", "Cargo.toml", "flake.lock", "flake.nix",
    # Tools look for these at the top.
    ".cargo", ".ci", ".config", ".github", ".gitignore", ".pre-commit-config.yaml",
    ".python-version", "clippy.toml", "rust-toolchain.toml", "rustfmt.toml",
}  # fmt: skip


def test_the_top_level_has_only_the_allowed_entries():
    assert {name.split("/")[0] for name in git_files()} <= TOP_LEVEL
