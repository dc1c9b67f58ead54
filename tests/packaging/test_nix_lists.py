"""The Nix files repeat lists that other files own. These tests compare them as text, so they need neither Nix nor
nixpkgs. Where a list may be shorter than its source, the reason stands here."""

import ast
import re
import sys
import tomllib
from fnmatch import fnmatch

import common
import deb
import pytest
from conftest import ROOT
from nspawn import debian

sys.path.insert(0, str(ROOT / "tests" / "scripts"))
import steps  # noqa: E402

PYTHON = ROOT / "python"
WORKSPACE = tomllib.loads((PYTHON / "pyproject.toml").read_text())
MEMBERS = WORKSPACE["tool"]["uv"]["workspace"]["members"]

# Tools of python/pyproject.toml that the check `python-tests` does without.
NOT_FOR_UNIT_TESTS = {
    "import-linter": "a lint",
    "mypy": "a lint",
    "django-stubs": "for mypy",
    "types-pyyaml": "for mypy",
    "pytest-xdist": "the check runs one test at a time",
    "gunicorn": "serves the examples, on clusters",
    "uvicorn-worker": "serves the examples, on clusters",
    "playwright": "for tests/browser",
    "psycopg": "for the benchmarks and Django's own tests",
    "jinja2": "for Django's own tests",
    "pip": "for Django's own tests",
    "tblib": "for Django's own tests",
}


def text_of(path):
    """Without the lines that are comments."""
    return re.sub(r"^ *#.*\n", "", (ROOT / path).read_text(), flags=re.MULTILINE)


def list_after(start, path):
    """The words of the first list that follows this text."""
    found = re.search(re.escape(start) + r"[^\[]*\[(.*?)\]", text_of(path), re.DOTALL)
    assert found, f"{path} has no list after {start!r}"
    return [word.strip('"') for word in found[1].split()]


def last_parts(words):
    return {word.rpartition(".")[2] for word in words}


def names_of(requirements):
    return {re.match(r"[\w-]+", requirement)[0].lower() for requirement in requirements}


# Python


def python_of_the_check():
    return last_parts(list_after("pkgs.python3.withPackages", "nixos/checks.nix"))


def test_the_python_tests_have_the_tools_of_the_workspace():
    tools = names_of(WORKSPACE["dependency-groups"]["dev"])
    assert set(NOT_FOR_UNIT_TESTS) <= tools
    for member in MEMBERS:
        project = tomllib.loads((PYTHON / member / "pyproject.toml").read_text())["project"]
        for extra in project.get("optional-dependencies", {}).values():
            tools |= names_of(extra) - set(MEMBERS)
    assert python_of_the_check() == set(MEMBERS) | tools - set(NOT_FOR_UNIT_TESTS)


def test_no_python_test_imports_a_tool_that_the_check_leaves_out():
    """pytest imports every test file, also those whose tests it then deselects."""
    absent = {name.replace("-", "_") for name in NOT_FOR_UNIT_TESTS} | {"xdist", "importlinter"}
    for name in steps.git_files("python/*test_*.py", "python/*conftest.py"):
        for statement in ast.parse((ROOT / name).read_text()).body:
            if isinstance(statement, ast.Import | ast.ImportFrom):
                module = getattr(statement, "module", None) or statement.names[0].name
                assert module.split(".")[0] not in absent, name


@pytest.mark.parametrize("member", MEMBERS)
def test_each_python_package_has_its_dependencies(member):
    project = tomllib.loads((PYTHON / member / "pyproject.toml").read_text())
    needed = project["project"]["dependencies"]
    listed = list_after(f'{member} = package "{member}"', "nixos/python.nix")
    assert last_parts(listed) == names_of(needed)
    extras = [found.groups() for each in needed if (found := re.match(r"(.+)\[(.+)\]", each))]
    for name, extra in extras:
        assert f"final.{name}.optional-dependencies.{extra}" in text_of("nixos/python.nix")
    builders = list_after("build-system =", "nixos/python.nix")
    assert set(builders) == names_of(project["build-system"]["requires"])


def test_the_flake_has_each_python_package_and_its_wheel():
    assert set(re.findall(r"python-([\w-]+) = \1;", text_of("flake.nix"))) == set(MEMBERS)
    assert set(list_after("paths =", "flake.nix")) == {
        f"portable.{member}.dist" for member in MEMBERS
    }


# The program


def test_the_flake_has_the_architectures_of_the_other_packages():
    wanted = {f"{machine}-linux" for machine in common.ARCHITECTURES}
    assert set(list_after("systems =", "flake.nix")) == wanted


def test_the_package_installs_what_the_debian_package_does():
    package = text_of("nixos/package.nix")
    pattern = re.search(r"-t \$out/lib/systemd/system (.+)", package)[1]
    source = [word.removeprefix("../") for word in list_after("program =", "nixos/source.nix")]
    units = [path for path in source if fnmatch(path, pattern)]
    assert sorted(units) == sorted(f"images/packaging/{unit}" for unit in deb.UNITS)
    assert re.search(r"for shell in (.+);", package)[1].split() == list(deb.COMPLETIONS)
    assert "/*.service --replace-quiet /usr/bin " in package
    for unit in deb.UNITS:
        assert unit.endswith(".service") or "/usr/bin" not in text_of(f"images/packaging/{unit}")


def test_the_files_that_the_images_share_with_debian_exist():
    rules = re.search(r"\./(debian/\S+)", text_of("images/appliance.nix"))[1]
    wanted = re.search(r'SYSTEMD_WANTS}\+="(.+)\.service"', text_of(f"images/{rules}"))[1]
    assert f"systemd.services.{wanted} =" in text_of("images/appliance.nix")
    for drop_in in list_after("map dropIn", "images/firewall.nix"):
        text = text_of(f"images/debian/etc/systemd/system/{drop_in}")
        family, table, name = re.search(r"NFTSet=cgroup:(.+)", text)[1].split(":")
        assert re.search(
            rf"table {family} {table} {{\s+set {name} ", text_of("images/firewall.nix")
        )


def test_both_kinds_of_image_guard_the_same_metadata_addresses():
    rules = text_of("images/debian/etc/nftables.conf")
    for family, name in (("ip", "metadata4 ="), ("ip6", "metadata6 =")):
        listed = re.search(rf"\b{family} daddr {{(.+?)}}", rules, re.DOTALL)[1]
        assert set(list_after(name, "images/firewall.nix")) == set(listed.replace(",", " ").split())


def test_the_native_library_is_written_after_the_fixup():
    """The fixup strips and patches libraries, and the program only accepts a copy with its own bytes."""
    before, _, after = text_of("nixos/package.nix").partition("postFixup =")
    place = re.search(r'PACKAGED: &str = "(.+)"', (ROOT / "src/cli/native.rs").read_text())[1]
    assert " native " not in before
    assert f"native --to $out/{place}\n" in after


def test_the_check_lints_the_scripts_that_make_lint_does():
    (step,) = [step for step in steps.other_lint_steps() if step.name == "shellcheck"]
    patterns = re.search(r"^ +shellcheck (.+)", text_of("nixos/checks.nix"), re.MULTILINE)[1]
    files = steps.git_files()
    linted = {name for name in files for pattern in patterns.split() if fnmatch(name, pattern)}
    assert linted == set(step.commands[0][1:])


# Machines

# The package of nixpkgs for each program that the scripts of the images may call. NixOS gives each service coreutils,
# findutils, grep and systemd.
PACKAGE_OF = {
    "agetty": "util-linux", "awk": "gawk", "curl": "curl", "getent": "getent", "ip": "iproute2", "jq": "jq",
    "blkid": "util-linux", "nix-store": "nix", "mount": "util-linux",
    "lsblk": "util-linux", "mkfs.ext4": "e2fsprogs", "mkfs.vfat": "dosfstools", "nft": "nftables",
    "nixos-install": "nixos-install", "partx": "util-linux", "sed": "gnused", "sfdisk": "util-linux",
    "sqlite3": "sqlite", "wipefs": "util-linux",
}  # fmt: skip


@pytest.mark.parametrize(
    ("scripts", "path", "start"),
    [
        ("images/machine/*", "images/appliance.nix", "tools ="),
        ("images/install", "images/installer.nix", "runtimeInputs ="),
    ],
)
def test_the_scripts_of_the_images_have_their_programs(scripts, path, start):
    words = {
        word for name in steps.git_files(scripts) for word in re.findall(r"[\w.-]+", text_of(name))
    }
    needed = {package for program, package in PACKAGE_OF.items() if program in words}
    assert last_parts(list_after(start, path)) - {"litefs-py"} == needed


def test_nixos_machines_have_the_same_tools_as_debian_machines():
    in_every_nixos = {
        "ca-certificates", "dbus", "e2fsprogs", "iproute2", "netcat-openbsd", "passwd", "procps", "systemd",
        "systemd-sysv",
    }  # fmt: skip
    renamed = {"sqlite3": "sqlite", "python3-minimal": "python3"}
    needed = {renamed.get(name, name) for name in set(debian.INCLUDED) - in_every_nixos}
    assert needed <= set(re.findall(r"pkgs\.(\w+)", text_of("nixos/vm-checks.nix")))


def test_the_module_and_the_guard_agree_on_what_belongs_to_the_machine():
    wanted = [
        word.strip('",')
        for kind in ("DIRECTORIES", "FILES")
        for word in list_after(f"const {kind}_OF_THE_MACHINE: [&str; ", "src/guard/places.rs")
    ]
    assert list_after("ofTheMachine =", "nixos/modules/units.nix") == wanted


def test_the_drop_ins_of_the_module_replace_those_of_the_guard():
    names = dict(re.findall(r'const (\w+): &str = "(.+)"', text_of("src/guard/systemd/unit.rs")))
    assert f'permits = "{names["PERMITS"]}"' in text_of("nixos/modules/apps.nix")
    assert f'.d/{names["PERMIT_DROP_IN"]}"' in text_of("nixos/modules/apps.nix")


def test_the_module_and_the_program_agree_on_the_directories_in_var_lib():
    # It holds only mount points.
    without_state = {"/var/lib/litefs-py-volumes"}
    constant = re.compile(r'const \w+: &str = "(/var/lib/litefs-py-\w+)"')
    sources = [(ROOT / name).read_text() for name in steps.git_files("src/*.rs")]
    wanted = {path for source in sources for path in constant.findall(source)} - without_state
    assert set(re.findall(r"/var/lib/litefs-py-\w+", text_of("nixos/modules/apps.nix"))) == wanted


def test_a_declared_application_has_each_option_of_an_added_service():
    not_for_services = {"compose", "env-file", "apart", "copy-images", "user"}
    not_for_services |= {"once", "release-service"}
    # A declared application has no releases: each machine is switched by itself.
    only_for_the_command = {"definition", "no-address", "release-command", "yes"}
    renamed = {"data": "directory", "unit": "service", "with": "runsWith", "app-version": "version"}
    page = (ROOT / "docs/reference/commands.md").read_text()
    section = page.partition("### litefs-py app add\n")[2].partition("\n### ")[0]
    flags = set(re.findall(r"^- `(?:-\w, )?--([\w-]+)", section, re.MULTILINE))
    assert flags > not_for_services | only_for_the_command
    wanted = {
        renamed.get(flag) or re.sub(r"-(\w)", lambda found: found[1].upper(), flag)
        for flag in flags - not_for_services - only_for_the_command
    }
    options = (ROOT / "docs/reference/nix-options.md").read_text()
    assert wanted - set(re.findall(r"apps\.<name>\.(\w+)`", options)) == set()


# The module. docs/reference/nix-options.md is made from it, and docs/reference/configuration.md from the program's types.


def settings():
    """The default and the meaning of each setting of the program, by its whole name."""
    found = {}
    for section in (ROOT / "docs/reference/configuration.md").read_text().split("\n## ")[1:]:
        title = section.split("\n")[0]
        prefix = "" if title == "The file" else f"{title}."
        for key, default, meaning in re.findall(
            r"^\| `(\w+)` \|.+?\| (.+?) \| (.+)", section, re.M
        ):
            found[prefix + key] = (default.strip("`"), meaning)
    return found


def options():
    """The type and the default of each option below `settings`, by the name of its setting."""
    page = (ROOT / "docs/reference/nix-options.md").read_text()
    option = (
        r"^## `services\.litefs-py\.settings\.(\S+)`$.*?^- Type: (.+?)$(?:\n- Default: `(.+?)`$)?"
    )
    found = re.findall(option, page, re.MULTILINE | re.DOTALL)
    return {name.replace(".*", ""): (kind, default) for name, kind, default in found}


def test_the_typed_options_are_settings_of_the_program():
    typed = {
        name
        for name in settings()
        if name.startswith(("backup", "webhooks", "notify", "heartbeat"))
    }
    typed |= {"mount.files", "mount.exec"}
    assert typed <= set(options())
    assert set(options()) <= set(settings())


def test_the_defaults_of_the_module_are_those_of_the_program():
    for name, (_, default) in options().items():
        if default not in ("", "null", "{ }", "config.networking.hostName"):
            assert default.strip('"') == settings()[name][0], name


def test_the_choices_of_the_module_are_those_of_the_program():
    def named(setting):
        return re.findall(r"`(\w+)`", settings()[setting][1])

    assert list_after("eventType =", "nixos/modules/settings.nix") == named("webhooks.types")
    engines = re.findall(r"<br>`(\w+)`:", settings()["engine"][1])
    assert list_after("engine = mkOption", "nixos/modules/node.nix") == engines


def test_the_module_keeps_each_secret_of_the_program_out_of_the_store():
    secret = re.compile(r"(key|token|secret|password)(_file)?$|credentials$")
    guarded = re.search(
        r"\n  secrets =.*?\n    };", text_of("nixos/modules/secrets.nix"), re.DOTALL
    )[0]
    for short, whole in {"targetFiles": "backup.targets", "webhookFiles": "webhooks"}.items():
        guarded = guarded.replace(f'{short} "', f'"settings.{whole}.')
    assert set(re.findall(r'"settings\.(\S+)"', guarded)) == set(filter(secret.search, settings()))
