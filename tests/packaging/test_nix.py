"""Each Nix file parses. With a copy of nixpkgs (its `lib` is enough), the module is also
evaluated for each example and for invalid options. test_nix_flake.py evaluates the whole flake."""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from conftest import ROOT, SCENARIOS, named_nixpkgs, need

from harness import PROGRAM, run
from harness.processes import TIMEOUT_FACTOR

sys.path.insert(0, str(ROOT / "tests" / "scripts"))
import nix_options  # noqa: E402
from nixpkgs import instantiate  # noqa: E402

FILES = sorted(p for part in ("nixos", "images") for p in (ROOT / part).rglob("*.nix"))
FILES.append(ROOT / "flake.nix")
TOKENS = ROOT / "nixos" / "examples" / "tokens.nix"
DECLARATIVE = ROOT / "nixos" / "examples" / "declarative.nix"
CHECKS = ROOT / "tests" / "packaging" / "nix" / "checks.nix"
APPS = ROOT / "tests" / "packaging" / "nix" / "apps.nix"


JOIN = 'join = { tokenFile = "/run/t"; servers = [ "a:1" ]; address = "n1:5000"; };'


def nix(*arguments, timeout=120):
    need("nix-instantiate")
    return subprocess.run(
        [instantiate(), *arguments],
        capture_output=True,
        text=True,
        timeout=timeout * TIMEOUT_FACTOR,
        env={**os.environ, "NIX_REMOTE": "local"},
    )


@pytest.fixture
def evaluate(tmp_path):
    """Evaluates a module that is given as text, and returns the resulting NixOS configuration."""
    nixpkgs = named_nixpkgs()
    need("nix-instantiate")

    def evaluated(module, **arguments):
        return nix_options.evaluate(nixpkgs, module, tmp_path, **arguments)

    return evaluated


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(ROOT)))
def test_each_nix_file_parses(path):
    done = nix("--parse", path)
    assert done.returncode == 0, done.stderr


def test_the_lock_file_has_only_one_input():
    lock = json.loads((ROOT / "flake.lock").read_text())
    flake = (ROOT / "flake.nix").read_text()
    assert set(lock["nodes"]) == {"root", "nixpkgs"}
    original = lock["nodes"]["nixpkgs"]["original"]
    url = f"github:{original['owner']}/{original['repo']}/{original['ref']}"
    assert re.findall(r'inputs\.(\w+)\.url = "(.+)";', flake) == [("nixpkgs", url)]


@pytest.mark.parametrize(
    ("file_systems", "mounts", "expected"),
    [
        ({}, {}, False),
        ({"/": "tmpfs"}, {}, True),
        ({"/": "tmpfs", "/etc/lite": "ext4"}, {}, True),
        ({"/": "tmpfs", "/etc/litefs-py": "none"}, {}, False),
        ({"/": "tmpfs"}, {"/etc/litefs-py": "none"}, False),
        ({"/": "ext4", "/etc": "tmpfs"}, {}, True),
        ({"/": "ext4"}, {"/etc": "ramfs"}, True),
    ],
)
def test_the_deepest_mount_decides_whether_a_path_is_in_memory(file_systems, mounts, expected):
    config = {
        "fileSystems": {point: {"fsType": kind} for point, kind in file_systems.items()},
        "systemd": {"mounts": [{"where": point, "type": kind} for point, kind in mounts.items()]},
    }
    function = f"import {ROOT}/nixos/modules/is-in-memory.nix (builtins.fromJSON config)"
    expression = f'{{ config }}: map ({function}) [ "/etc/litefs-py" "/run/litefs-py" ]'
    given = ("--argstr", "config", json.dumps(config))
    done = nix("--eval", "--strict", "--json", *given, "--expr", expression)
    assert json.loads(done.stdout) == [expected, True], done.stderr


@pytest.mark.parametrize("archive", ["locked", "other", "missing"])
def test_the_setup_takes_only_the_locked_nixpkgs_and_goes_on_without_it(tmp_path, archive):
    need("nix-instantiate", "nix-hash")
    (tmp_path / "tests/scripts").mkdir(parents=True)
    setup = shutil.copy(ROOT / "tests/scripts/setup.sh", tmp_path / "tests/scripts")
    for name in ("locked", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "flake.nix").write_text(name)
        run("tar", "czf", tmp_path / f"{name}.tar.gz", "-C", tmp_path, name)
    digest = bytes.fromhex(run("nix-hash", "--type", "sha256", tmp_path / "locked").stdout)
    locked = {"rev": "0", "narHash": f"sha256-{base64.b64encode(digest).decode()}"}
    (tmp_path / "flake.lock").write_text(json.dumps({"nodes": {"nixpkgs": {"locked": locked}}}))
    # The cache has the newer Nix already.
    (tmp_path / "cache/litefs-py/tools/nix-debian-13/.complete").mkdir(parents=True)
    environment = {
        "PATH": os.environ["PATH"],
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
        "LITEFS_PY_TEST_NIXPKGS_URL": f"file://{tmp_path}/{archive}.tar.gz",
    }
    done = subprocess.run([setup, "nixpkgs"], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    is_locked = archive == "locked"
    assert (tmp_path / "target/tools/nixpkgs/source/flake.nix").exists() == is_locked, done.stderr
    assert ("missing: the locked nixpkgs" in done.stdout) != is_locked


def test_the_workflow_builds_what_the_flakes_checks_only_evaluate():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    commands = " ".join(workflow["jobs"]["nix"]["strategy"]["matrix"]["command"])
    assert {"wheels", "container", "vm-image"} <= set(re.findall(r"\.#(\S+)", commands))


def test_no_unit_test_sets_a_mode_that_the_sandbox_refuses():
    """Nix filters the set-user-ID and set-group-ID bits (`setupSeccomp` in its source). The tests of src/mount/tests
    need root, and do not run there."""
    sets_bit = re.compile(r"chmod ([2-7][0-7]{3}|[ug]\+s)\b|from_(raw_)?mode\(0o[2-7][0-7]{3}\)")
    files = [file for file in (ROOT / "src").rglob("*.rs") if "src/mount/tests" not in str(file)]
    assert [file for file in files if sets_bit.search(file.read_text())] == []


def test_each_scenario_names_its_machines_in_its_first_line():
    """nixos/vm-checks.nix reads them there."""
    for path in SCENARIOS:
        lines = path.read_text().splitlines()
        assert re.fullmatch(r"# machines:( n\d)+", lines[0]), path
        # A scenario for only one engine names that in its second line.
        about = [number for number, line in enumerate(lines) if line.startswith("# engines:")]
        assert about in ([], [1]), path
        assert not about or re.fullmatch("# engines: (embedded|litefs)", lines[1]), path


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_the_example_with_tokens_evaluates(evaluate, node):
    told = evaluate(f"(import {TOKENS}).{node}")
    assert (told["failed"], told["ports"], told["configuration"]) == ([], [4321], None)
    services = told["services"]
    assert services["litefs-py"]["wantedBy"] == ["multi-user.target"]
    # Applications start again with the node. They require it, so that none starts without the mount.
    for how in ("requires", "after", "wantedBy"):
        assert services["myapp"][how] == ["litefs-py.target"]
    assert ("litefs-py-join" in services) == (node != "n1")
    if node != "n1":
        join = services["litefs-py-join"]
        assert join["wantedBy"] == ["multi-user.target"] and "requiredBy" not in join
        assert "systemctl start --no-block litefs-py.service\n" in join["script"]
        assert "--server 10.0.0.1:4321" in join["script"] and f"--name {node}" in join["script"]
        assert join["serviceConfig"]["LoadCredential"] == "token:/run/secrets/litefs-py-token"


def test_joining_waits_for_its_token_and_for_the_cluster_without_failing(evaluate, tmp_path):
    """A switch fails if a unit does. Before each run of the script, one obstacle is removed."""
    programs = {
        "litefs-py": 'read -r token; test -e up && echo "joined by $token" && touch config.yml',
        "systemctl": 'echo "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    token = tmp_path / "given"
    join = f'join = {{ tokenFile = "{token}"; servers = [ "a:1" ]; address = "b:1"; }};'
    told = evaluate(module(f'{join} configFile = "{tmp_path}/config.yml";'))
    unit = told["services"]["litefs-py-join"]
    (tmp_path / "token").write_text("SECRET\n")

    def attempt():
        done = subprocess.run(
            ["sh", "-euc", unit["script"].replace("/nix/store/litefs-py/bin", str(tmp_path))],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=tmp_path,
            env={"PATH": f"{tmp_path}:/usr/bin:/bin", "CREDENTIALS_DIRECTORY": str(tmp_path)},
        )
        return done.returncode, done.stdout + done.stderr

    code, said = attempt()
    assert code == 0 and "there is no" in said
    token.touch()
    token.chmod(0o644)
    code, said = attempt()
    assert code == 0 and "chmod 600" in said
    token.chmod(0o600)
    assert attempt() == (0, "")
    (tmp_path / "up").touch()
    code, said = attempt()
    assert said == "joined by SECRET\nstart --no-block litefs-py.service\n"
    settings = unit["serviceConfig"]
    assert code == settings["SuccessExitStatus"] == settings["RestartPreventExitStatus"] != 0
    assert settings["Restart"] == "always"


def test_a_seed_takes_the_place_of_the_file_in_the_units_of_the_package(evaluate):
    told = evaluate(module('openFirewall = true; seedFile = "/run/my seed";'))
    assert (told["failed"], told["ports"]) == ([], [4320, 4321])
    service, path = told["services"]["litefs-py-seed"], told["paths"]["litefs-py-seed"]
    command = "/nix/store/litefs-py/bin/litefs-py apply-seed '/run/my seed'"
    assert service["serviceConfig"] == {"ExecStart": ["", command]}
    assert service["unitConfig"]["ConditionPathExists"] == ["", "/run/my seed"]
    assert path == {
        "wantedBy": ["paths.target"],
        "pathConfig": {"PathChanged": ["", "/run/my seed"]},
    }
    # The machine keeps its own name, network and keys.
    assert service["environment"] == {}
    assert told["services"]["litefs-py-apps"]["wantedBy"] == ["litefs-py.target"]
    assert "/nix/store/litefs" in told["services"]["litefs-py"]["path"]


def test_a_seed_follows_the_other_options(evaluate):
    options = 'engine = "litefs"; settings.mesh.listen = "[::]:6000"; configFile = "/p/config.yml";'
    told = evaluate(module(f'openFirewall = true; seedFile = "/run/s"; {options}'))
    assert (told["failed"], told["ports"]) == ([], [5999, 6000])
    assert "litefs-py-apps" not in told["services"]
    for name in ("litefs-py-seed", "litefs-py-upgrade"):
        assert told["services"][name]["environment"] == {"LITEFS_PY_CONFIG": "/p/config.yml"}


def test_every_machine_finishes_an_upgrade_after_its_reboot(evaluate):
    told = evaluate(module(""))
    assert told["services"]["litefs-py-upgrade"]["wantedBy"] == ["multi-user.target"]
    assert "litefs-py-seed" not in told["services"] and told["paths"] == {}


def test_the_file_of_the_template_makes_a_seed(packaged_program, tmp_path):
    shutil.copytree(ROOT / "nixos/examples/fleet", tmp_path / "fleet")
    secrets = tmp_path / "secrets"
    secrets.mkdir()
    (secrets / "aws").write_text("[default]\naws_access_key_id = a\naws_secret_access_key = b\n")
    (secrets / "backup.key").write_bytes(base64.encodebytes(os.urandom(32)))
    run(packaged_program, "seed", tmp_path / "fleet/cluster.yml", "--output", secrets / "seed")
    seed = json.loads((secrets / "seed/litefs-py.seed").read_text())
    assert [machine["name"] for machine in seed["machines"]] == ["n1", "n2", "n3"]


def test_the_declarative_example_evaluates(evaluate, packaged_program, tmp_path):
    told = evaluate(f"(import {DECLARATIVE})")
    assert told["failed"] == []
    config = tmp_path / "config.yml"
    config.write_text(json.dumps(told["configuration"]))
    command = [packaged_program, "config", "check", config]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert done.returncode == 0, done.stderr


WRONG = {
    "a secret in the store": (
        '{ join = { tokenFile = "/nix/store/x-token"; servers = [ "a:1" ]; address = "b:1"; }; }',
        "join.tokenFile is in the Nix store",
    ),
    "a seed in the store": ('{ seedFile = "/nix/store/x-seed"; }', "seedFile is in the Nix store"),
    "a credential in the store": (
        '{ credentials.s3 = "/nix/store/x"; }',
        "credentials.s3 is in the Nix store",
    ),
    "a seed and a token": (f'{{ seedFile = "/run/s"; {JOIN} }}', "remove `join`"),
    "a seed and a declared file": ('{ seedFile = "/run/s"; declarative = true; }', "remove `join`"),
    "a backup's key in the store": (
        '{ settings.backup.targets = [ { url = "a"; } { url = "b"; key_file = "/nix/store/x"; } ]; }',
        "settings.backup.targets.1.key_file is in the Nix store",
    ),
    "credentials in the store": (
        '{ settings.backup.targets = [ { url = "a"; credentials = "/nix/store/x"; } ]; }',
        "settings.backup.targets.0.credentials is in the Nix store",
    ),
    "a receiver's URL in the store": (
        '{ settings.notify = [ { ntfy = "https://ntfy.sh/a"; } ]; }',
        "settings.notify.0.ntfy is a secret",
    ),
    "a webhook's secret in the store": (
        '{ settings.webhooks = [ { url = "a"; secret_file = "/nix/store/x"; } ]; }',
        "settings.webhooks.0.secret_file is in the Nix store",
    ),
    "a secret that Nix would copy into the store": (
        f"{{ settings.api.token_file = {DECLARATIVE}; }}",
        "settings.api.token_file is in the Nix store",
    ),
    "a preloaded service by its file's name": (
        '{ native.services = [ "myapp.service" ]; }',
        "native.services has names of services without `.service`",
    ),
    "no LiteFS": (
        '{ engine = "litefs"; litefsPackage = null; }',
        "needs `litefsPackage`",
    ),
    "a service by its file's name": (
        '{ apps."myapp.service".everyMachine = true; }',
        "without `.service`",
    ),
    "an address without a port": (
        '{ openFirewall = true; settings.mesh.listen = "0.0.0.0"; }',
        '"0.0.0.0" has no port',
    ),
    "an identity that is the machine's": (
        '{ settings.cluster = "app"; }',
        "given to a machine by `litefs-py init` or `join`",
    ),
    "two ways at once": (
        '{ declarative = true; join = { tokenFile = "/run/t"; servers = [ "a:1" ]; address = "b:1"; }; }',
        "choose one",
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_invalid_options_are_reported(evaluate, name):
    options, message = WRONG[name]
    told = evaluate(
        f'{{ networking.hostName = "n1"; services.litefs-py = {{ enable = true; }} // {options}; }}'
    )
    assert len(told["failed"]) == 1 and message in told["failed"][0]


def module(options, besides=""):
    return f'{{ networking.hostName = "n1"; {besides} services.litefs-py = {{ enable = true; {options} }}; }}'


def test_settings_are_a_file_in_the_store_that_a_rollback_takes_away(evaluate):
    """They are checked beforehand against a sample configuration of a machine. test_nix_override.py has the program's
    part."""
    settings = 'settings = { mount.group = "myapp"; write.lock_wait = "20ms"; };'
    told = evaluate(module(f"{JOIN} {settings}"))
    (made,) = told["made"]
    assert made["source"] == {"mount": {"group": "myapp"}, "write": {"lock_wait": "20ms"}}
    assert made["checked"].keys() == {"bootstrap", "cluster", "node", "members", "mount", "write"}
    link = "/etc/litefs-py/config.override.yml"
    assert f"L+ {link} - - - - /nix/store/{made['name']}" in told["folders"]
    assert "preStart" not in told["services"]["litefs-py"]
    without = evaluate(module(JOIN))
    assert without["made"] == [] and f"r {link}" in without["folders"]
    assert evaluate(f"(import {DECLARATIVE})")["folders"] == [f"r {link}"]


@pytest.mark.parametrize("name", ["a.b/node", "a.b/node.yaml", "a/node.old.yml", "a/.node"])
def test_the_overrides_are_beside_any_configuration(evaluate, name):
    own = Path("/", name)
    assert (
        f"r {own.with_suffix('.override.yml')}"
        in evaluate(module(f'configFile = "{own}";'))["folders"]
    )


def test_systemd_hands_the_credentials_to_the_node(evaluate):
    told = evaluate(module('credentials.s3 = "/run/secrets/aws";'))
    assert told["services"]["litefs-py"]["serviceConfig"]["LoadCredential"] == [
        "s3:/run/secrets/aws"
    ]


def test_the_kernel_offers_io_uring_unless_that_is_turned_off(evaluate):
    assert evaluate(module(""))["kernelParams"] == ["fuse.enable_uring=1"]
    assert evaluate(module("ioUring = false;"))["kernelParams"] == []


def test_the_node_needs_nothing_of_the_applications(evaluate):
    told = evaluate(module('seedFile = "/run/s";'), entry=ROOT / "nixos/modules/node.nix")
    assert told["failed"] == [] and "litefs-py-seed" in told["services"]
    assert [option for option in told["options"] if ".app" in option["name"]] == []


def test_backup_webhooks_and_files_reach_the_program_as_they_were_set(evaluate, tmp_path):
    """In both ways to configure a machine, and without the options that nobody has set."""
    wanted = {
        "backup": {
            "keep": "720h",
            "keep_daily": 0,
            "keep_weekly": 8,
            "keep_monthly": 24,
            "targets": [
                {"url": "file:///mnt/backup"},
                {"url": "s3://b/f?region=eu-west-1", "credentials": "/run/c", "key_file": "/run/k"},
            ],
        },
        "webhooks": [{"url": "https://a.example", "secret_file": "/run/s", "types": ["leader"]}],
        "notify": [{"ntfy": "/run/n", "after": "1m"}, {"command": ["/bin/sendmail", "me"]}],
        "heartbeat": "/run/h",
    }
    settings = f"settings = builtins.fromJSON ''{json.dumps(wanted)}'';"
    for besides, options in (("", ""), (f"imports = [ {DECLARATIVE} ];", "declarative = true;")):
        told = evaluate(module(f"{options} {settings}", besides))
        assert told["failed"] == []
        (made,) = told["made"]
        assert {key: made["source"][key] for key in wanted} == wanted
        config = tmp_path / "config.yml"
        config.write_text(json.dumps(made["checked"]))
        run(PROGRAM, "config", "check", "--text-only", config)


@pytest.mark.parametrize(
    "setting",
    [
        'mount.files = "yes"',
        "mount.exec = 1",
        "backup.keep = 7",
        'backup.targets = [ "file:///mnt/backup" ]',
        'backup.targets = [ { key_file = "/run/k"; } ]',
        f'backup.targets = [ {{ url = "a"; key_file = {DECLARATIVE}; }} ]',
        'webhooks = [ { url = "a"; types = [ "commit" ]; } ]',
    ],
    ids=lambda setting: setting.replace(str(ROOT), ""),
)
def test_a_setting_of_the_wrong_type_is_named(evaluate, setting):
    with pytest.raises(
        RuntimeError, match=f"option `services.litefs-py.settings.{setting.split()[0]}"
    ):
        evaluate(module(f"settings.{setting};"))


def test_the_module_changes_the_mode_of_no_mount_by_itself(evaluate):
    for options in ("declarative = true;", 'settings.mount.group = "myapp";'):
        (made,) = evaluate(module(options))["made"]
        assert {"files", "exec"}.isdisjoint(made["source"]["mount"])
        assert {"backup", "webhooks"}.isdisjoint(made["source"])
    (made,) = evaluate(module("settings.mount = { files = false; exec = false; };"))["made"]
    assert made["source"] == {"mount": {"files": False, "exec": False}}


def test_the_native_library_is_preloaded_by_a_path_that_no_upgrade_changes(evaluate):
    options = 'apps.myapp.everyMachine = true; apps.other.everyMachine = true; native.services = [ "myapp" ];'
    told = evaluate(module(options))
    preloaded = {"LD_PRELOAD": "/run/current-system/sw/lib/litefs-py/native.so"}
    assert (told["services"]["myapp"]["environment"], told["warnings"]) == (preloaded, [])
    assert "environment" not in told["services"]["other"]
    told = evaluate(module(f"{options} native.writes = false;"), cross=True)
    assert told["services"]["myapp"]["environment"] == preloaded | {"LITEFS_PY_NATIVE": "reads"}
    assert "has no native library" in told["warnings"][0]


def test_the_firewall_opens_the_port_where_others_reach_the_machine(evaluate):
    assert evaluate(module(f"openFirewall = true; {JOIN}"))["ports"] == [5000]
    listen = 'settings.mesh.listen = "[::]:6000";'
    assert evaluate(module(f"openFirewall = true; {JOIN} {listen}"))["ports"] == [6000]


def test_a_witness_needs_no_node(evaluate):
    witness = "{ enable = true; port = 5000; openFirewall = true; }"
    told = evaluate(f'{{ networking.hostName = "pi"; services.litefs-py.witness = {witness}; }}')
    assert (told["failed"], told["ports"]) == ([], [5000])
    assert told["services"] == {
        "litefs-py-witness": {
            "wantedBy": ["multi-user.target"],
            "environment": {"LITEFS_PY_WITNESS_LISTEN": ":5000"},
        }
    }


def test_an_application_for_every_machine_needs_the_mount_with_either_engine(evaluate):
    told = evaluate(module('engine = "litefs"; apps.myapp.everyMachine = true;'))
    assert (told["failed"], told["warnings"]) == ([], [])
    assert told["services"]["myapp"]["requires"] == ["litefs-py.target"]


def test_the_identity_must_be_on_persistent_storage(evaluate):
    """A read-only /etc is refused, and a root file system that is lost at each boot gives a warning."""
    fixed = "system.etc.overlay = { enable = true; mutable = false; };"
    wiped = 'fileSystems."/".fsType = "tmpfs";'
    assert "/etc of this system cannot be written" in evaluate(module("", fixed))["failed"][0]
    data, identity = sorted(evaluate(module("", wiped))["failed"], reverse=True)
    assert "/var/lib/litefs-py is in memory" in data and "/etc/litefs-py is in memory" in identity
    witness = evaluate(f"{{ {wiped} services.litefs-py.witness.enable = true; }}")
    assert "vote is lost with each boot" in witness["failed"][0]
    kept = 'configFile = "/persist/litefs-py/config.yml";'
    disks = 'fileSystems."/persist".fsType = "ext4"; fileSystems."/var/lib".fsType = "none";'
    told = evaluate(module(f"{kept} {JOIN}", fixed + wiped + disks))
    assert (told["failed"], told["warnings"]) == ([], [])
    assert told["link"] == "/persist/litefs-py"
    assert told["folders"] == [
        "d /persist/litefs-py 0750 root litefs-py -",
        "r /persist/litefs-py/config.override.yml",
    ]
    found = {"LITEFS_PY_CONFIG": "/persist/litefs-py/config.yml"}
    assert told["sessionVariables"] == found
    for name in ("litefs-py", "litefs-py-join"):
        assert told["services"][name]["environment"] == found
    unit = told["services"]["litefs-py-join"]["unitConfig"]
    assert unit["ConditionPathExists"] == "!/persist/litefs-py/config.yml"


WIPED = 'fileSystems."/".fsType = "tmpfs"; fileSystems."/persist".fsType = "ext4";'
PERSISTED = 'configFile = "/persist/a/config.yml"; settings.data_dir = "/persist/my data";'


def test_the_keys_of_a_seed_lie_beside_the_configuration(evaluate, tmp_path):
    """The program writes them to /etc/litefs-py. A directory there is kept, and stops the seed if it is in memory."""
    need("systemd-tmpfiles", root=True)
    told = evaluate(module(f'{PERSISTED} seedFile = "/run/s"; addedApps.enable = false;', WIPED))
    assert told["failed"] == []
    (rule,) = [rule for rule in told["folders"] if "/etc/litefs-py" in rule]
    usual, beside = tmp_path / "etc/litefs-py", tmp_path / "persist/a"
    beside.mkdir(parents=True)

    def here(text):
        return re.sub("/etc/|/persist/", rf"{tmp_path}\g<0>", text)

    def boot():
        (tmp_path / "rules.conf").write_text(here(rule))
        run("systemd-tmpfiles", "--create", tmp_path / "rules.conf")
        script = here(told["services"]["litefs-py-seed"]["preStart"])
        return subprocess.run(["bash", "-ec", script], capture_output=True, text=True)

    assert boot().returncode == 0
    (usual / "backup.key").write_text("key")
    shutil.rmtree(tmp_path / "etc")
    assert boot().returncode == 0
    assert (usual / "backup.key").read_text() == (beside / "backup.key").read_text() == "key"
    usual.unlink()
    usual.mkdir()
    (usual / "earlier.key").touch()
    refused = boot()
    assert refused.returncode == 1 and "move its files" in refused.stderr
    assert (usual / "earlier.key").exists()


def test_what_added_applications_keep_must_be_on_persistent_storage(evaluate):
    docker = f"{WIPED} virtualisation.docker.enable = true;"
    failed = evaluate(module(f'{PERSISTED} seedFile = "/run/s";', docker))["failed"]
    named = [re.search(r"/var/lib/(\S+) is in memory", message)[1] for message in failed]
    assert named == ["litefs-py-apps", "litefs-py-compose", "litefs-py-seed"]


def test_the_units_wait_for_the_disks_of_their_directories(evaluate):
    def awaited(options):
        services = evaluate(module(f"{PERSISTED} {options}"))["services"]
        return {
            name: set(unit.get("unitConfig", {}).get("RequiresMountsFor", []))
            for name, unit in services.items()
        }

    own = {'"/persist/a"', '"/persist/my data"'}
    seeded = awaited('seedFile = "/secrets/s"; settings.mount.path = "/srv/litefs";')
    assert seeded["litefs-py"] == own | {'"/srv"'}
    assert seeded["litefs-py-upgrade"] == own
    assert seeded["litefs-py-apps"] == seeded["litefs-py-covers"] == {'"/var/lib/litefs-py-apps"'}
    assert seeded["litefs-py-seed"] == own | {'"/secrets/s"', '"/var/lib/litefs-py-apps"'}
    assert awaited(JOIN)["litefs-py-join"] == own | {'"/run/t"'}


def test_the_configuration_is_checked_with_the_program_of_the_builder(evaluate):
    """The target system may have another architecture, so its program may not run on the builder."""
    for cross, program in ((False, "litefs-py"), (True, "builders-litefs-py")):
        (made,) = evaluate(f"(import {DECLARATIVE})", cross=cross)["made"]
        assert made["script"].startswith(f"/nix/store/{program}/bin/litefs-py config check")


def test_an_application_that_the_node_starts_is_not_hardened(evaluate):
    """The module uses the same drop-in as the Debian package."""
    exec_ = 'engine = "litefs"; settings.litefs.exec = [ "node" "server.js" ];'
    (drop_in,) = evaluate(module(exec_))["dropIns"]
    assert drop_in["path"] == "lib/systemd/system/litefs-py.service.d/exec.conf"
    assert drop_in["text"] == (ROOT / "images/packaging/exec.conf").read_text()
    assert evaluate(module(""))["dropIns"] == []


def test_a_switch_restarts_the_node_in_one_step(evaluate):
    """By default NixOS would stop the service first, and start it last."""
    assert evaluate(module(""))["services"]["litefs-py"]["stopIfChanged"] is False


def test_the_litefs_engine_is_configured(evaluate):
    """LiteFS is on the daemon's PATH, and the configuration names the engine, whether the module or the machine owns
    it."""
    told = evaluate(
        '{ networking.hostName = "n1"; services.litefs-py = { enable = true; engine = "litefs"; }; }'
    )
    assert told["failed"] == [] and told["configuration"] is None
    assert told["made"][0]["source"] == {"engine": "litefs"}
    assert told["services"]["litefs-py"]["path"] == ["/nix/store/litefs", "/nix/store/fuse3"]
    declared = evaluate(f'{{ imports = [ {DECLARATIVE} ]; services.litefs-py.engine = "litefs"; }}')
    assert declared["configuration"]["engine"] == "litefs"
    embedded = evaluate(f"(import {DECLARATIVE})")
    assert embedded["configuration"]["engine"] == "embedded"
    assert embedded["services"]["litefs-py"]["path"] == []


def test_the_options_page_matches_the_module(evaluate):
    page = nix_options.page(evaluate(nix_options.MODULE)["options"])
    assert (ROOT / "docs/reference/nix-options.md").read_text() == page, (
        "tests/scripts/nix_options.py makes it"
    )


def test_a_file_system_at_the_mount_point_is_reported(evaluate):
    told = evaluate(
        '{ networking.hostName = "n1"; services.litefs-py.enable = true; fileSystems."/litefs" = { }; }'
    )
    assert len(told["failed"]) == 1 and "/litefs" in told["failed"][0]


def scenarios():
    """Returns the machine names of each VM check, and the beginning and the end of its script."""
    wanted = {}
    for path in SCENARIOS:
        about, text = path.read_text().splitlines()[:2], path.read_text()
        machines = about[0].removeprefix("# machines: ").split()
        for engine, prefix in (("embedded", "vm-"), ("litefs", "vm-litefs-")):
            if not about[1].startswith("# engines:") or about[1].endswith(engine):
                wanted[f"{prefix}{path.stem}"] = (machines, f'ENGINE = "{engine}"\n', text)
    return wanted


def shared_scenarios():
    """The names of those that `nix flake check` runs: three machines that want nothing of their own."""
    return {
        name
        for name, (machines, _, text) in scenarios().items()
        if machines == ["n1", "n2", "n3"]
        and not re.search("^# wants:.* (modules|newer)", text, re.M)
    }


def test_the_checks_are_each_scenario_with_each_engine():
    nixpkgs = named_nixpkgs()
    asked = ["--eval", "--strict", "--json", "--arg", "nixpkgs", nixpkgs, CHECKS]
    done = nix(*asked)
    assert done.returncode == 0, done.stderr
    told = json.loads(done.stdout)
    checks = told["separate"]
    wanted = scenarios()
    assert set(told["shared"]) == shared_scenarios() >= {"vm-crash_machine", "vm-cut_off"}
    for name, check in told["shared"].items():
        assert check["script"] == check["interactive"] == checks[name]["script"], name
    assert set(checks) == set(wanted)
    for name, (nodes, head, text) in wanted.items():
        assert checks[name]["nodes"] == nodes, name
        assert checks[name]["script"].startswith(head), name
        assert checks[name]["script"].endswith(text), name


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ([], "dev --dir {home}/.local/state/litefs-py/dev"),
        (["--nodes", "5"], "dev --dir {home}/.local/state/litefs-py/dev --nodes 5"),
        (["--dir", "here", "restart", "n1"], "dev --dir here restart n1"),
    ],
)
def test_nix_run_starts_a_dev_cluster(tmp_path, arguments, told):
    """It has a default directory. It uses the machine's fusermount3, because the one in the store may not mount."""
    asked = ["--eval", "--strict", "--json", "--arg", "nixpkgs", named_nixpkgs(), APPS]
    done = nix(*asked)
    assert done.returncode == 0, done.stderr
    apps = json.loads(done.stdout)
    assert apps["default"] == apps["dev"]
    programs = {
        "litefs-py": 'echo "$@"; command -v fusermount3',
        "own/fusermount3": "",
        "store/fusermount3": "",
    }
    for path, text in programs.items():
        program = tmp_path / path
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/sh\n{text}\n")
        program.chmod(0o755)
    script = apps["dev"].replace("/nix/store/litefs-py/bin/litefs-py", f"{tmp_path}/litefs-py")
    script = script.replace("/nix/store/fuse3/bin", f"{tmp_path}/store")
    environment = {"PATH": f"{tmp_path}/own:/usr/bin:/bin", "HOME": str(tmp_path)}
    ran = ["bash", "-euo", "pipefail", "-c", script, "litefs-py-dev", *arguments]
    shown = subprocess.run(ran, capture_output=True, text=True, env=environment, check=True).stdout
    assert shown.splitlines() == [told.format(home=tmp_path), f"{tmp_path}/own/fusermount3"]


def whole_nixpkgs():
    nixpkgs = named_nixpkgs()
    if not (Path(nixpkgs) / "pkgs/top-level/all-packages.nix").exists():
        pytest.skip(f"{nixpkgs} has nixpkgs's lib alone")
    told = nix("--version").stdout
    version = tuple(map(int, re.search(r"(\d+)\.(\d+)", told).groups()))
    if version < (2, 18):
        pytest.skip(f"a whole nixpkgs wants Nix 2.18; here is {told.strip()}")
    return nixpkgs
