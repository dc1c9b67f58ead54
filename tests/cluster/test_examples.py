"""Runs the commands of README.md and docs/, unchanged, on three simulated machines.

Each code block runs on n1 of a running cluster, with these exceptions:

- a page that begins with `litefs-py init` is followed from scratch, on n1, and on n2 and n3 from `join` on;
- `<!-- on n2 -->` before a block names the machine;
- BEFORE has the preparation that a block needs;
- ELSEWHERE lists the blocks that cannot run here, with the reason, and SHOWN lists diagrams and sample output.

A `console` block also shows the output. Its words have to appear in the real output, whereas numbers and times may differ.
For inline commands, the program has to know every subcommand and flag.
"""

import json
import re
import shlex
import sys
from dataclasses import replace

import pytest
import yaml

from harness import PROGRAM, ROOT, end_process, run, wait_for
from harness.manual import PAGES, blocks, inline
from harness.places import three_places
from harness.processes import TIMEOUT_FACTOR

sys.path.append(str(ROOT / "tests" / "released"))
from offer import commands  # noqa: E402

# The tutorial, the help's examples and the pages about python/, Nix and the seed have their own tests, and tests/drivers runs the real applications.
OTHERS = {
    "docs/start/tutorial.md",
    "docs/reference/commands.md",
    "docs/install/appliance.md",
    "docs/applications/python.md",
    "docs/applications/django.md",
    "docs/applications/django-in-compose.md",
    "docs/applications/django-on-three-hosts.md",
    "docs/applications/fastapi-on-three-hosts.md",
    "docs/applications/fastapi.md",
    "docs/applications/sqlalchemy.md",
    "docs/install/nixos.md",
    "docs/install/nixos-images.md",
    "docs/applications/every-machine.md",
}
BLOCKS = [block for page in PAGES if page not in OTHERS for block in blocks(page)]

# Blocks are identified by how they begin.
SHOWN = [
    *("clients", "litefs-py: cluster", "event: position", "[app] At risk"),
    *("application (anything", "/mnt/backup/app/"),
]
ELSEWHERE = {
    "make demo": "the step demo of `make verify` runs it, and CI runs `make test`",
    "cargo build-for-tests && .venv/bin/python tests/released/record.py": "it writes down a release",
    "LITEFS_PY_SEEDS=": "make torture PART=differential runs it with its own seeds",
    "make bench": "it takes an hour, and wants a quiet machine",
    "make release": "make torture PART=release runs it",
    "sha256sum --check": "make torture PART=release checks the sums",
    "tar -C /usr/local": "make torture PART=release unpacks the archive",
    "apt install ./litefs-py": "the step machines installs the package, by vm-tests/debian/package_life.py",
    "#cloud-config": "make torture PART=qemu boots the image with user data",
    "TOKEN=": "make torture PART=qemu joins by such a file",
    "podman load": "wants podman; make torture PART=added loads the image with Docker",
    "litefs() {": "wants podman; the step packages runs the image by what is there",
    "[Unit]": "wants systemd",
    "install -D": "wants systemd; the step machines installs the file, by vm-tests/debian/package_life.py",
    "litefs-py backup list shop": "wants a backup that is an hour old; test_restore_paths.py runs these commands",
    "litefs-py app add": "wants systemd and Docker; the step added and make torture PART=added run it",
    "litefs-py app update pocketbase": "wants that application; test_pending_commits.py gives the flag to a guard",
    "litefs-py app clone shop": "wants that project; make torture PART=added runs it, by app_tools.py",
    "litefs-py app exec shop": "wants that project; make torture PART=added runs it, by app_tools.py",
    "15 3 * * *": "wants cron; test_app_exec.py runs the command on each node",
    "litefs-py app update shop": "wants that application; test_deploys.py and the step added run these commands",
    "deploy:": "wants GitHub Actions",
    "services:\n  caddy:": "wants Docker and the internet",
    "shop.example.com": "wants Caddy and the internet",
    "litefs-py app test gitea": "wants that application; the step added runs it",
    "systemctl enable --now litefs-py-apps": "wants systemd; the step added runs it",
    "litefs-py upgrade": "wants systemd and apt; the step machines runs it, by upgrade_turns.py",
    "docker compose run": "wants Docker; make torture PART=added runs it, by node_in_compose.py",
    "services.uptime-kuma.enable": "wants Nix; test_nix_manual.py evaluates it",
    "tests/scripts/setup.sh python packages nixpkgs": "make torture PART=packages runs these tests",
    "litefs-py witness": "wants a cluster of two nodes; test_witness.py runs these commands",
    "nas:/backup": "wants a NAS",
    "litefs-py config set notify https": "wants ntfy.sh; test_notify.py runs a server of its own",
    "ssh -L": "wants a machine with a browser",
    "backend writes": "wants HAProxy",
    "scrape_configs:": "wants Prometheus",
}
# The preparation for a line with this prefix.
FILE = "/etc/litefs-py/config.yml"
LITEFS_DATA = f"cp -r {ROOT}/tests/fixtures/litefs-data/dbs /var/lib/litefs/"
BEFORE = {
    "litefs-py import /var/lib/app/app.db": "rm -f /litefs/app.db\nsqlite3 /var/lib/app/app.db 'create table t(x)'",
    "systemctl stop litefs": LITEFS_DATA,
    "litefs-py diverged list": "mkdir -p /var/lib/litefs-py/aside/app.db-1-1764300000\n"
    "cp $(ls -d /var/lib/litefs-py/dbs/*/ | head -n 1)* /var/lib/litefs-py/aside/app.db-1-1764300000/",
    "litefs-py convert --to embedded": f"{LITEFS_DATA}\necho 'data_dir: /backup/embedded' >>{FILE}",
    "litefs-py convert --to litefs": "sed -i 's|^data_dir:.*|data_dir: /backup/litefs\\nengine: litefs|' "
    + FILE,
}
# The manual says to stop the node before these commands.
STOPPED = ["litefs-py convert", "litefs-py recover"]
# These commands only show what they would do, and ask for confirmation with this exit code.
ASKS = {"litefs-py recover": 64}
# The values for the manual's placeholders.
MEANT = {"ID": "app.db-1-1764300000", "FILE": "out.db"}
RUNS_ON = re.compile(r"(litefs-py node|systemctl start litefs-py)$")
# What these print depends on the machine or on timing, so only the headings of their tables are compared.
VARIES = ("litefs-py status", "litefs-py doctor", "litefs-py backup now", "/readiness")
# This machine does not have LiteFS's own service.
NOT_HERE = "systemctl stop litefs"
SQLITE = f"sqlite3 -cmd '.timeout {int(5000 * TIMEOUT_FACTOR)}'"


def begins(block, known):
    return next((known[key] for key in known if block.text.startswith(key)), "")


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    with three_places(tmp_path_factory.mktemp("places")) as places:
        yield places


@pytest.fixture
def cluster(places):
    """The three running nodes of docs/install/cluster.md."""
    if any(not place.is_alive() for place in places.values()):
        follow(places, "docs/install/cluster.md")
    return places


def type_in(place, text):
    """Runs all lines, and waits for a server to be ready before the next line. Returns the output of the last ones."""
    lines, said = [], ""
    for line in text.splitlines():
        line = line.partition("  #")[0].rstrip()
        line = re.sub(r"\b(ID|FILE)\b", lambda word: MEANT[word[0]], line)
        lines += [more for key, more in BEFORE.items() if line.startswith(key)]
        if any(line.startswith(key) for key in STOPPED):
            place.stop()
        if RUNS_ON.match(line):
            place.sh("\n".join(lines))
            lines = []
            place.start()
        elif line in ASKS:
            lines.append(f"{line} || [ $? = {ASKS[line]} ]")
        elif line != NOT_HERE:
            lines.append(line)
    if any(lines):
        said = place.sh("\n".join(lines)).stdout
    return said


def run_block(place, block):
    """Runs the block, compares the output with what the page shows, and returns it."""
    if not block.output:
        return type_in(place, block.text)
    said = type_in(place, f"exec 2>&1\n{block.text}")
    varies = any(command in block.text for command in VARIES)
    word = re.compile(r"\b[A-Z]{3,}\b" if varies else r"\b[A-Za-z]{3,}\b")
    missing = set(word.findall(block.output)) - set(word.findall(said))
    assert not missing, f"{block} shows {missing}, but the output is:\n{said}"
    return said


def follow(places, page):
    """Follows this page from scratch to three nodes."""
    for place in places.values():
        place.renew()
    n1 = places["n1"]
    for block in [one for one in TYPED if one.page == page and one not in CONVERSIONS]:
        if "litefs-py join TOKEN" not in block.text:
            said = run_block(places[block.machine or "n1"], block)
            continue
        for place in (places["n2"], places["n3"]):
            token = n1.sh("litefs-py token create").stdout.strip()
            text = block.text.replace("TOKEN", token)
            type_in(place, text.replace("n2", place.name).replace("10.0.0.2", place.address))
            if not place.is_alive():
                place.start()
            wait_for(lambda one=place: votes(n1, one.name), 30, f"{place.name} to vote")
    return said


def votes(place, name):
    lines = place.sh("litefs-py member list").stdout.splitlines()
    return any(name in line.split() and {"voter", "leader"} & set(line.split()) for line in lines)


def is_typed(block):
    """Whether the block has commands for a machine with a node."""
    known = [*SHOWN, *ELSEWHERE]
    text = block.text.lstrip()
    return block.language in ("", "sh", "console") and not any(
        text.startswith(key) for key in known
    )


TYPED = [block for block in BLOCKS if is_typed(block)]
FAILOVER = "docs/applications/run.md"
BACKUP = [block for block in TYPED if block.page == "docs/operate/backup.md"]
RESTORE = [
    block for block in TYPED if block.page == "docs/operate/restore.md" and "restore" in block.text
]
# They begin with a cluster of the default engine, whatever the rest of their page sets up.
CONVERSIONS = [block for block in TYPED if block.text.startswith("litefs-py convert")]
FOUNDING = sorted(
    {block.page for block in TYPED if "litefs-py init" in block.text and block not in RESTORE}
)


@pytest.mark.parametrize("page", FOUNDING)
def test_a_page_sets_up_three_nodes_from_scratch(places, page):
    said = follow(places, page)
    for place in places.values():
        assert place.is_ready()
    assert page != "docs/install/cluster.md" or said.endswith("\nhello\n")
    if page == "docs/install/litefs.md":
        assert said.endswith("\nhello\n")
        assert places["n2"].sh("cat /litefs/.primary").stdout.strip() == "n1"
        # The fixture `cluster` then sets up the default engine again.
        for place in places.values():
            place.stop()


def test_the_pages_on_backup_and_restore_run(cluster):
    in_place, copies, new_machine = RESTORE
    n1 = cluster["n1"]
    shell = f"{SQLITE} /litefs/app.db"
    n1.sh(f"{shell} 'create table orders(x); insert into orders values (7)'")
    for block in BACKUP:
        run_block(n1, block)
    # The second block uses a variable of the first.
    run_block(n1, replace(in_place, text=in_place.text + copies.text))
    n1.sh("litefs-py backup now")
    assert n1.sh(f"{shell} 'select x from orders'").stdout == "7\n"
    for place in cluster.values():
        place.renew()
    run_block(n1, new_machine)
    assert n1.sh(f"{shell} 'select x from orders'").stdout == "7\n"


def test_the_failover_page_runs(cluster):
    guard, steering = [one for one in TYPED if one.page == FAILOVER]
    n1, guards = cluster["n1"], [place.begin(guard.text) for place in cluster.values()]

    def listed():
        return json.loads(n1.sh("litefs-py app list --json").stdout)

    try:
        wait_for(lambda: any(len(one["standbys"]) == 2 for one in listed()), 30, "two standbys")
        wait_for(lambda: listed()[0]["state"] == "running", 30, "the application")
        assert run_block(n1, steering).count("<title>Directory listing") == 2
        assert listed()[0]["grants"] == 2
    finally:
        for process in guards:
            process.terminate()
        assert [end_process(process) for process in guards] == [0, 0, 0]
    n1.sh("litefs-py app forget web")


def test_a_rolling_restart_fails_no_statement(cluster):
    """docs/operate/upgrades.md: one node after the other."""
    cluster["n1"].sh(f"{SQLITE} /litefs/rolling.db 'create table t(node)'")
    for place in cluster.values():
        other = next(one for one in cluster.values() if one is not place)
        assert place.stop() == 0
        insert = f'insert into t values ("{place.name}")'
        other.sh(f"{SQLITE} /litefs/rolling.db '{insert}'")
        place.start()
    cluster["n3"].sh("litefs-py barrier")
    rows = cluster["n3"].sh("sqlite3 /litefs/rolling.db 'select node from t'").stdout.split()
    assert rows == ["n1", "n2", "n3"]


@pytest.mark.parametrize(
    "block",
    [b for b in TYPED if b.page not in [*FOUNDING, FAILOVER] and b not in BACKUP + RESTORE]
    + CONVERSIONS,
    ids=str,
)
def test_a_block_of_commands_runs(cluster, block):
    run_block(cluster[block.machine or "n1"], block)


@pytest.mark.parametrize(
    "block", [b for b in BLOCKS if b.language == "yaml" and not begins(b, ELSEWHERE)], ids=str
)
def test_an_example_configuration_is_valid(block, tmp_path):
    file = tmp_path / "config.yml"
    file.write_text(block.text)
    run(PROGRAM, "config", "check", file)


def test_make_demo_runs_the_demo():
    """`make verify` runs the demo itself, as a step of its own."""
    assert "python3 tests/demo/demo.py" in run("make", "--dry-run", "demo", cwd=ROOT).stdout


@pytest.mark.parametrize(
    "block", [b for b in BLOCKS if b.language == "yaml" and begins(b, ELSEWHERE)], ids=str
)
def test_yaml_for_another_program_is_well_formed(block):
    assert isinstance(yaml.safe_load(block.text), dict)


def test_the_readme_sets_options_that_the_nixos_module_has():
    (shown,) = [block for block in blocks("README.md") if block.language == "nix"]
    of_node, of_app = shown.text.partition("services.litefs-py = {")[2].split("apps.uptime-kuma =")
    options = re.findall(r"(\w+) =", of_node)
    options += [f"apps.<name>.{name}" for name in re.findall(r"(\w+) =", of_app)]
    reference = (ROOT / "docs/reference/nix-options.md").read_text()
    assert options
    assert not [option for option in options if f"`services.litefs-py.{option}`" not in reference]


def test_each_block_is_run_or_listed_as_an_exception():
    known = [*SHOWN, *ELSEWHERE]
    for block in BLOCKS:
        named = any(block.text.lstrip().startswith(key) for key in known)
        assert named or is_typed(block) or block.language == "yaml", f"{block}: no test runs this"


def test_each_exception_still_matches_a_block():
    texts = [block.text for block in BLOCKS]
    for key in [*SHOWN, *ELSEWHERE]:
        assert any(text.lstrip().startswith(key) for text in texts), key
    lines = [line for text in texts for line in text.splitlines()]
    for key in [*BEFORE, *STOPPED]:
        assert any(line.startswith(key) for line in lines), key


# Commands within the text


@pytest.fixture(scope="module")
def known():
    return commands(PROGRAM)


def unknown(known, words):
    """Returns the part of a command line that the program does not know, or None."""
    name, arguments = "litefs-py", 0
    takes_value = False
    for word in words:
        if takes_value:
            takes_value = False
        elif word == "--":
            break
        elif word.startswith("-"):
            flag = known.get(f"{name} {word.partition('=')[0]}")
            if flag is None:
                return f"{name} has no {word}"
            takes_value = flag["value"] and "=" not in word
        elif f"{name} {word}" in known:
            name = f"{name} {word}"
        elif word != "…":
            most = [key for key in known if key.startswith(f"{name} argument ")]
            arguments += 1
            if arguments > len(most) and not (most and known[most[-1]]["many"]):
                return f"{name} has no {word}"
    return None


def lines_of_ours(page):
    """Finds each command line of the program, both inline and in blocks."""
    found = [(line, code) for line, code in inline(page)]
    for block in blocks(page):
        rows = block.text.replace("\\\n", " ").splitlines()
        found += [(block.line + number, row) for number, row in enumerate(rows, 1)]
    for line, code in found:
        for part in re.split(r"[;|]| &&? ?", code.partition(" #")[0]):
            if ours := re.match(r"\s*(?:[\w./]*/)?litefs-py( .*)?$", part):
                yield line, shlex.split(ours[1] or "")


# The command reference is made from the program, and test_manual.py compares it.
@pytest.mark.parametrize("page", [page for page in PAGES if page != "docs/reference/commands.md"])
def test_the_program_knows_each_command_line(known, page):
    wrong = [(line, unknown(known, words)) for line, words in lines_of_ours(page)]
    assert not [f"{page}:{line}: {why}" for line, why in wrong if why]


DIRECTORIES = "images nixos python src tests vm-tests".split()
# These paths are generated by a program that the manual names.
MADE = ["tests/bench/results", "python/.venv/bin/pytest", "python/dist"]


def not_there(code):
    """Returns the part of a command or a path that the repository lacks, or None."""
    words = shlex.split(code.replace("'", '"') if code.count("'") % 2 else code)
    while words and words[0] in (".venv/bin/pytest", "python3", "-q") or words and "=" in words[0]:
        del words[0]
    if not words:
        return None
    if words[0] == "make" and len(words) > 1:
        targets = re.findall(r"(?m)^([a-z0-9]+):", (ROOT / "Makefile").read_text())
        return None if words[1] in targets else f"make has no {words[1]}"
    if words[0].split("/")[0] not in DIRECTORIES or "/" not in words[0] or words[0] in MADE:
        return None
    path = ROOT / words[0]
    # Placeholders such as VERSION match anything.
    names = re.sub(r"\b[A-Z]+\b", "*", words[0].rstrip("/"))
    if not path.exists() and not list(ROOT.glob(names)):
        return f"there is no {words[0]}"
    flags = [word for word in words[1:] if word.startswith("--")]
    if flags and path.is_file():
        told = run(sys.executable, path, "--help", cwd=ROOT).stdout
        return next((f"{words[0]} has no {flag}" for flag in flags if flag not in told), None)
    return None


@pytest.mark.parametrize("page", PAGES)
def test_paths_and_commands_in_the_text_exist(page):
    wrong = [(line, not_there(code)) for line, code in inline(page)]
    assert not [f"{page}:{line}: {why}" for line, why in wrong if why]


def parts_named():
    """Finds each `make torture PART=…` in the manual."""
    for page in PAGES:
        for part in re.findall(r"make torture PART=([a-z][a-z0-9-]*)", (ROOT / page).read_text()):
            yield page, part


def test_each_documented_torture_part_exists():
    sys.path.append(str(ROOT / "tests" / "scripts"))
    from torture_parts import parts

    for page, part in parts_named():
        assert any(one == part or one.startswith(f"{part}-") for one in parts(1)), f"{page}: {part}"
