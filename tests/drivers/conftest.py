"""Programs in other languages, with the SQLite that their users have. They are built into target/drivers."""

import shutil
import subprocess
from pathlib import Path

import pytest

from harness import ROOT
from harness.fixtures import (  # noqa: F401
    cluster,
    db,
    make_cluster,
    pytest_collection_modifyitems,
    settings,
    shared_cluster,
)
from harness.isolation import host_network

HERE = Path(__file__).parent
BUILT = ROOT / "target" / "drivers"

BETTER_SQLITE3 = "better-sqlite3@12.11.1"
JARS = ("org.xerial:sqlite-jdbc:3.50.3.0", "org.slf4j:slf4j-api:2.0.17")


def build(directory, *commands):
    """Skips the test on a machine without the language's tools. A build that fails is a failure."""
    for command in commands:
        if not shutil.which(command[0]):
            pytest.skip(f"there is no {command[0]}")
        with host_network():
            made = subprocess.run(
                command, cwd=directory, capture_output=True, text=True, timeout=900
            )
        assert made.returncode == 0, f"{command}: {(made.stdout + made.stderr)[-2000:]}"


def go(driver):
    program = BUILT / "go"
    build(HERE / "go", ["go", "build", "-o", str(program), "."])
    return [program, driver]


def node():
    directory = BUILT / "node"
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(HERE / "node" / "client.js", directory)
    if not (directory / "node_modules").exists():
        # If the registry's binary is unavailable, the module is compiled with the headers of this Node.js.
        install = ["npm", "install", "--nodedir=/usr", "--no-audit", "--no-fund", BETTER_SQLITE3]
        build(directory, install)
    return ["node", directory / "client.js"]


def java():
    jars = BUILT / "java"
    fetch = [
        ["mvn", "--quiet", "dependency:copy", f"-Dartifact={jar}", f"-DoutputDirectory={jars}"]
        for jar in JARS
    ]
    if not jars.exists():
        build(HERE, *fetch)
    return ["java", "-cp", f"{jars}/*", HERE / "java" / "Client.java"]


DRIVERS = {
    "Go, mattn": lambda: go("sqlite3"),
    "Go, modernc": lambda: go("sqlite"),
    "Node.js, better-sqlite3": node,
    "Java, xerial": java,
}


@pytest.fixture(params=list(DRIVERS))
def driver(request):
    """The command of a program that has one connection; the database comes last."""
    return DRIVERS[request.param]()
