"""`services.litefs-py.apps`, evaluated by the `lib` of nixpkgs. vm-tests/nixos/apps.py runs such units, and
test_nix_services.py has real services."""

import shlex

import pytest
from conftest import ROOT, named_nixpkgs, need
from test_nix import nix_options

from harness import PROGRAM, run

# What the module of nixpkgs declares and defines, as far as the example touches it.
VAULTWARDEN = """{ lib, ... }: {
  options.services.vaultwarden = lib.mkOption { type = lib.types.anything; description = ""; };
  config = {
    services.vaultwarden.package.version = "1.34.3";
    systemd.services.vaultwarden.serviceConfig = { User = "vaultwarden"; StateDirectory = "vaultwarden"; };
  };
}"""


@pytest.fixture
def evaluate(tmp_path):
    nixpkgs = named_nixpkgs()
    need("nix-instantiate")

    def with_settings(settings, more=""):
        module = f'{{ networking.hostName = "n1"; services.litefs-py = {{ enable = true; {settings} }}; {more} }}'
        return nix_options.evaluate(nixpkgs, module, tmp_path)

    return with_settings


def web(settings):
    return f"systemd.services.web.serviceConfig = {{ {settings} }};"


def flags_of(script):
    """The values of each option of the guard that this script starts."""
    flags = {}
    for word in shlex.split(script.splitlines()[-1]):
        if word.startswith("--"):
            flag, _, value = word[2:].partition("=")
            flags.setdefault(flag, []).append(value)
    return flags


def guard(told, name="web"):
    return flags_of(told["services"][f"litefs-py-app-{name}"]["script"])


def drop_ins(told):
    return {one["path"].split("/")[-2].removesuffix(".d"): one["text"] for one in told["dropIns"]}


def test_the_example_puts_the_unchanged_service_under_a_guard(evaluate):
    told = evaluate("", f"imports = [ {ROOT}/nixos/examples/vaultwarden.nix ({VAULTWARDEN}) ];")
    assert (told["failed"], told["warnings"], told["users"]) == ([], [], {})
    unchanged = {"User": "vaultwarden", "StateDirectory": "vaultwarden"}
    assert told["services"]["vaultwarden"] == {"serviceConfig": unchanged}
    condition = " run-permit /run/litefs-py-permits/vaultwarden.service\n"
    assert condition in drop_ins(told)["vaultwarden.service"]
    assert guard(told, "vaultwarden") == {
        "address": ["192.168.1.50/24"],
        "app-version": ["1.34.3"],
        "data": ["/litefs/vaultwarden"],
        "data-at": ["/var/lib/vaultwarden"],
        "health": ["http://127.0.0.1:8222/alive"],
        "listen": [":8080"],
        "to": ["127.0.0.1:8222"],
        "unit": ["vaultwarden.service"],
    }
    assert "litefs-py-apps" not in told["services"]
    assert sorted(told["ports"]) == [4321, 8080]


@pytest.mark.parametrize(
    ("service", "options", "home", "further"),
    [
        ('StateDirectory = "a a/b c";', "", "/var/lib/a", ["/var/lib/c"]),
        ('StateDirectory = [ "a" "web" ];', "", "/var/lib/web", ["/var/lib/a"]),
        ('StateDirectory = "web/data";', "", "/var/lib/web", []),
        ('StateDirectory = "a:link"; DynamicUser = "yes";', "", "/var/lib/private/a", []),
        ('WorkingDirectory = "-/var/lib/a/"; ReadWritePaths = "/run/a";', "", "/var/lib/a", []),
        ('WorkingDirectory = "/opt/program";', 'stateDirectory = "/srv/a";', "/srv/a", []),
        (
            """StateDirectory = "web"; ReadWritePaths = ''"/srv/a b" /srv/c /litefs/d'';""",
            'replicate = [ "/srv/a b" ]; local = [ "/srv/c" ];',
            "/var/lib/web",
            ["/srv/a b"],
        ),
    ],
)
def test_the_directories_are_derived(evaluate, service, options, home, further):
    told = evaluate(f"apps.web = {{ {options} }};", web(service))
    assert (told["failed"], told["warnings"]) == ([], [])
    assert (guard(told)["data-at"], guard(told).get("replicate", [])) == ([home], further)


def test_the_options_become_those_of_the_guard(evaluate):
    options = """apps.web = {
      listen = [ ":80" "[::]:443" ]; to = [ ":8080" ":8443" ]; openFirewall = true; proxyProtocol = true;
      address = "192.168.1.50/24"; interface = "eth1"; healthCommand = "test -e 'a b'"; healthInterval = "1s";
      healthTimeout = "2s"; healthFailures = 60; keepRunning = true; writeBehind = "all"; lease = "5s";
      startTimeout = "3m"; stopTimeout = "4m"; local = [ "/srv/a" ];
    };"""
    told = evaluate(options, web('StateDirectory = "web";'))
    assert (told["failed"], told["ports"]) == ([], [80, 443])
    flags = guard(told)
    assert flags == {
        "listen": [":80", "[::]:443"], "to": [":8080", ":8443"], "proxy-protocol": [""],
        "address": ["192.168.1.50/24"], "interface": ["eth1"], "health-command": ["test -e 'a b'"],
        "health-interval": ["1s"], "health-timeout": ["2s"], "health-failures": ["60"], "keep-running": [""],
        "write-behind": ["all"], "lease": ["5s"], "start-timeout": ["3m"], "stop-timeout": ["4m"],
        "local": ["/srv/a"], "data": ["/litefs/web"], "data-at": ["/var/lib/web"], "unit": ["web.service"],
    }  # fmt: skip
    unit = told["services"]["litefs-py-app-web"]
    assert unit["unitConfig"]["RequiresMountsFor"] == ['"/var/lib/web"', '"/srv/a"']
    # The program refuses an option that it does not know, before it comes to the last one.
    run(PROGRAM, *shlex.split(unit["script"])[2:], "--help")


def test_an_application_is_tied_to_others(evaluate):
    told = evaluate('apps.web.runsWith = [ "db" "cache" ];', web('StateDirectory = "web";'))
    assert (told["failed"], guard(told)["with"]) == ([], ["db", "cache"])


def test_the_guard_starts_only_the_companions_that_start_by_themselves(evaluate):
    others = """systemd.services = {
      web = { serviceConfig = { User = "web"; StateDirectory = "web"; }; requires = [ "web-setup.service" ]; };
      web-setup.serviceConfig.User = "web";
      web-restore.serviceConfig.User = "web";
      web-proxy = { serviceConfig.User = "proxy"; wantedBy = [ "multi-user.target" ]; };
      worker.wantedBy = [ "multi-user.target" ];
    };"""
    told = evaluate('apps.web.companions = [ "worker" ];', others)
    started = ["web.service", "worker.service", "web-setup.service"]
    assert guard(told)["unit"] == started
    assert set(drop_ins(told)) == {*started, "web-restore.service"}


def test_a_configuration_of_an_earlier_release_keeps_its_user_and_its_layout(evaluate):
    stated = 'stateDirectory = "/var/lib/web"; local = [ "/srv/media" ];'
    options = f'apps.web = {{ uid = 700; subdirectories = [ "a b" ]; {stated} }};'
    told = evaluate(options, web('ProtectSystem = "strict"; ReadWritePaths = "/srv/media";'))
    assert (told["failed"], told["warnings"]) == ([], [])
    assert (told["users"]["web"]["uid"], told["groups"]["web"]["gid"]) == (700, 700)
    assert told["services"]["web"]["serviceConfig"]["User"] == "web"
    assert (guard(told)["data"], guard(told)["data-at"]) == (["/litefs/web"], ["/var/lib/web"])
    assert 'd "/var/lib/web/a b" 0750 700 700 -' in told["folders"]
    for line in ('ReadWritePaths="-/var/lib/web"', 'Environment="STATE_DIRECTORY=/var/lib/web"'):
        assert line in drop_ins(told)["web.service"]


def test_the_directory_that_an_earlier_release_left_makes_way_for_a_dynamic_user(
    evaluate, tmp_path
):
    told = evaluate("apps.web.uid = 700;", web('DynamicUser = true; StateDirectory = "web";'))
    script = told["services"]["litefs-py-app-web"]["script"].rpartition("exec ")[0]
    (tmp_path / "web").mkdir()
    (tmp_path / "web/old").touch()
    # The rule for `subdirectories` may have run already.
    (tmp_path / "private/web/logs").mkdir(parents=True)
    for _ in range(2):
        run("sh", "-ec", script.replace("/var/lib", str(tmp_path)))
        assert (tmp_path / "private/web/old").exists()
        (tmp_path / "web").unlink(missing_ok=True)
        (tmp_path / "web").symlink_to("private/web")


def test_a_fixed_number_for_another_user_is_reported(evaluate):
    told = evaluate("apps.web.uid = 700;", web('User = "www"; StateDirectory = "web";'))
    assert "runs as www" in told["warnings"][0]


STATE = 'StateDirectory = "web";'


def test_a_service_on_every_machine_gets_a_guard_with_its_options(evaluate):
    told = evaluate('apps.web = { everyMachine = true; health = "http://[::1]/"; };', web(STATE))
    assert not told["failed"] and {"every-machine", "health"} <= guard(told).keys()


@pytest.mark.parametrize(
    ("settings", "service", "said"),
    [
        ('addedApps.enable = true; engine = "litefs";', STATE, "needs the embedded engine"),
        (
            'apps.web = { }; apps.all = { service = "web"; everyMachine = true; };',
            STATE,
            "remove it from the `apps`",
        ),
        ('apps.web.companions = [ "backup.service" ];', STATE, "without `.service`"),
        ("apps.web.openFirewall = true;", STATE, "set `listen` and `to`"),
        ("apps.wbe = { };", STATE, "there is no service wbe"),
        ("apps.web = { };", 'WorkingDirectory = "/opt/web";', "set `stateDirectory`"),
        ("apps.web = { };", f'{STATE} BindPaths = [ "/srv/a:/a" ];', "can write to /srv/a;"),
        ('apps.web.stateDirectory = "/srv/a";', STATE, "keeps its data in /var/lib/web"),
        ("apps.web.uid = 700;", 'WorkingDirectory = "/opt/web";', "set `stateDirectory`"),
        ("apps.web.uid = 700;", f'{STATE} ReadWritePaths = "/srv/a";', "can write to /srv/a;"),
        ("apps.web.uid = 700;", 'StateDirectory = "web other";', "can write to /var/lib/other;"),
        ('apps.web.local = [ "/var/lib/web/cache" ];', STATE, "inside a replicated one"),
        ('apps.web.subdirectories = [ "a" ];', f"{STATE} DynamicUser = true;", "a dynamic user"),
    ],
)
def test_a_wrong_configuration_is_refused(evaluate, settings, service, said):
    assert said in evaluate(settings, web(service))["failed"][0]
