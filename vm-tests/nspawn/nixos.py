"""Units of the NixOS module on a Debian: what nixpkgs's `lib` makes of it, written as NixOS would. For scenarios that
want `modules`; the machines' own systemd shows whether they work together."""

import json
import shlex
import shutil
import sys
import tempfile
from itertools import starmap

from .debian import ROOT

sys.path.append(str(ROOT / "tests" / "scripts"))
import nix_options  # noqa: E402
import nixpkgs  # noqa: E402

UNITS = "etc/systemd/system"
# Where the module finds the programs.
STORE = {"litefs-py/bin/litefs-py": "/usr/bin/litefs-py"}
SCRIPTS = {"preStart": "ExecStartPre", "script": "ExecStart", "postStop": "ExecStopPost"}
# What switch-to-configuration does with a changed unit that has `stopIfChanged = false`.
SWITCH = """#!/bin/sh -e
sed 's|/usr/bin/litefs-py|{system}/bin/litefs-py|g' /usr/lib/systemd/system/litefs-py.service \\
    >/etc/systemd/system/litefs-py.service
ln -sfn {system} /run/current-system
systemctl daemon-reload
systemctl restart litefs-py
"""


def missing():
    """Returns the reason why the units cannot be generated, or nothing."""
    if not nixpkgs.find():
        return nixpkgs.MISSING
    if not shutil.which("nix-instantiate"):
        return "there is no nix-instantiate"
    return None


def set_up(root, name, modules):
    """The machine of this name, as `modules` has it, in its directory `root`."""
    module = f'{{ imports = [ (import {modules}).{name} ]; networking.hostName = "{name}"; }}'
    with tempfile.TemporaryDirectory() as scratch:
        told = nix_options.evaluate(nixpkgs.find(), module, scratch)
    if told["failed"]:
        raise ValueError(f"{modules}, {name}: {told['failed']}")
    for path, program in STORE.items():
        link = root / "nix/store" / path
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(program)
    for made in told["made"]:
        (root / "nix/store" / made["name"]).write_text(json.dumps(made["source"]))
    if told["configuration"]:
        (root / "etc/litefs-py/config.yml").write_text(json.dumps(told["configuration"]))
    (root / "usr/lib/sysusers.d/nixos.conf").write_text(accounts(told))
    # /run is empty at each boot.
    rules = ["L /run/current-system/sw - - - - /usr", *told["folders"]]
    (root / "usr/lib/tmpfiles.d/nixos.conf").write_text("\n".join(rules) + "\n")
    for drop_in in told["dropIns"]:
        path = root / UNITS / drop_in["path"].removeprefix("lib/systemd/system/")
        path.parent.mkdir(exist_ok=True)
        path.write_text(drop_in["text"])
    for service, options in told["services"].items():
        write(root, service, options)
    for name, options in told["paths"].items():
        # The package has enabled the unit.
        drop_in = root / UNITS / f"{name}.path.d" / "overrides.conf"
        drop_in.parent.mkdir(exist_ok=True)
        drop_in.write_text("[Path]\n" + "".join(starmap(lines_of, options["pathConfig"].items())))


def add_newer(root):
    """Stands in for a system with the specialisation `newer` of nixos/vm-checks.nix, which has the same program under
    another path."""
    before, newer = "/nix/store/system", "/nix/store/system/specialisation/newer"
    for system in (before, newer):
        programs = root / system.lstrip("/") / "bin"
        programs.mkdir(parents=True)
        shutil.copy(root / "usr/bin/litefs-py", programs)
        (programs / "switch-to-configuration").write_text(SWITCH.format(system=system))
        (programs / "switch-to-configuration").chmod(0o755)
    (root / "usr/lib/tmpfiles.d/nixos.conf").write_text(f"L /run/current-system - - - - {before}\n")


def accounts(told: dict) -> str:
    """The users with fixed numbers and their groups, for sysusers.d(5)."""
    groups = {name: group["gid"] for name, group in told["groups"].items() if "gid" in group}
    lines = [f"g {name} {gid}\n" for name, gid in groups.items()]
    lines += [f"u {name} {user['uid']}:{user['group']}\n" for name, user in told["users"].items()]
    return "".join(lines)


def write(root, service, options):
    """As nixos/lib/systemd-lib.nix does: beside the package's own unit, or the whole."""
    unit = root / UNITS / f"{service}.service"
    if (root / "usr/lib/systemd/system" / unit.name).exists():
        unit = root / UNITS / f"{unit.name}.d" / "overrides.conf"
    unit.parent.mkdir(exist_ok=True)
    unit.write_text(text_of(root, service, options))
    for target in options.get("wantedBy", []):
        wants = root / UNITS / f"{target}.wants"
        wants.mkdir(exist_ok=True)
        link = wants / f"{service}.service"
        link.unlink(missing_ok=True)
        where = root / UNITS / link.name
        link.symlink_to(
            f"/{UNITS}/{link.name}" if where.exists() else f"/usr/lib/systemd/system/{link.name}"
        )


def text_of(root, service, options):
    about = dict(options.get("unitConfig", {}))
    for key in ("requires", "wants", "after", "before"):
        if options.get(key):
            about[key.capitalize()] = " ".join(options[key])
    does = dict(options.get("serviceConfig", {}))
    for key, where in SCRIPTS.items():
        if options.get(key):
            script = root / "nix/store" / f"{service}-{where}"
            script.write_text(f"#!/bin/bash -e\n{options[key]}")
            script.chmod(0o755)
            does[where] = f"/nix/store/{script.name}"
    variables = dict(options.get("environment", {}))
    if options.get("path"):
        variables["PATH"] = ":".join(f"{part}/bin" for part in [*options["path"], "/usr"])
    environment = [shlex.quote(f"{name}={value}") for name, value in variables.items()]
    if environment:
        does["Environment"] = " ".join(environment)
    sections = {"Unit": about, "Service": does}
    return "\n".join(
        f"[{name}]\n" + "".join(lines_of(key, value) for key, value in section.items())
        for name, section in sections.items()
    )


def lines_of(key: str, value: object) -> str:
    """A list repeats its key."""
    return "".join(f"{key}={one}\n" for one in (value if isinstance(value, list) else [value]))
