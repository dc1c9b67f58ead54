"""What an operator sees and does on the page."""

import re
import shlex
import signal
import sys

import pytest

from harness import PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, moment
from harness.guards import running

expect = pytest.importorskip("playwright.sync_api", reason="no Playwright").expect

TOKEN = "correct-horse"
NAMES = [
    *("顧客データ.db", "клиенты.db", "عملاء.db", "לקוחות.db", "ग्राहक.db", "ลูกค้า.db", "고객 🙂.db"),
    *("<img src=x onerror=alert(1)>.db", "a&amp;b\"'#?%41.db", "--force.db", "\u202ebd.txt"),
    "long" * 60,
]


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    file = tmp_path_factory.mktemp("token") / "token"
    file.write_text(TOKEN)
    file.chmod(0o600)
    return {"token_file: null": f"token_file: {file}"}


def row(page, table, name):
    return page.locator(f"#{table} tr", has=page.get_by_text(name, exact=True))


def log_in(page, token=TOKEN):
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")


def ask(page, button, **fields):
    """Opens the confirmation dialog of a button, and confirms it."""
    if page.locator("#question").is_visible():
        page.locator("#cancel").click()
    page.locator("nav").get_by_role("button", name=button, exact=True).click()
    for name, value in fields.items():
        page.locator(f"#fields [name={name}]").fill(value)
    page.locator("#confirm").click()
    return page.locator("#outcome")


def test_the_page_shows_the_cluster_and_its_changes(cluster, db, visit):
    cluster.create(db, TABLE)
    leader, (node, writer) = cluster.leader(), cluster.followers()
    page = visit(node)
    assert page.url.endswith("/ui")
    expect(page.locator("#verdict")).to_contain_text(f"{leader.name} leads, 3 of 3 members up")
    version = node.ask("/cluster")[1]["version"]
    for member in cluster.nodes:
        role = "leader" if member is leader else "voter"
        facts = rf"{role}ready.*\d+ m?s{version}.*iB of .*iB\d+ d left\d+ d left"
        expect(row(page, "members", member.name)).to_have_text(re.compile(facts))
    expect(row(page, "doctor", "fuse")).to_contain_text("/dev/fuse can be used")
    with writer.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        expect(row(page, "databases", db)).to_contain_text(f"{writer.name}: ")
        client.run(ROWS)
        client.run("COMMIT")
    expect(row(page, "databases", db)).to_contain_text(cluster.settle(db))
    aside = writer.data / "aside" / "app.db-1-1764300000"
    run("mkdir", "-p", aside.parent)
    run("cp", "-r", next((writer.data / "dbs").iterdir()), aside)
    expect(row(page, "diverged", aside.name)).to_contain_text(writer.name)


def test_the_page_shows_where_an_application_runs(cluster, visit):
    page, node = visit(cluster.leader()), cluster.followers()[0]
    with running(node, "web") as guard:
        expect(row(page, "applications", "running")).to_have_text(
            re.compile(f"webrunning{node.name}none")
        )
        guard.stop()
        expect(page.locator("#problems")).to_contain_text("web is not running on any machine")
    expect(page.locator("#applications-section")).to_be_hidden()


def test_the_open_page_shows_nodes_that_die(cluster, visit):
    leader, node = cluster.leader(), cluster.followers()[0]
    page = visit(node)
    verdict = page.locator("#verdict")
    expect(verdict).to_contain_text("3 of 3")
    cluster.kill(leader)
    expect(row(page, "members", leader.name)).to_contain_text("unreachable")
    expect(page.locator("#problems")).to_contain_text(f"{leader.name}: it cannot be reached")
    expect(page.locator("#history")).to_contain_text(leader.name)
    expect(verdict).to_contain_text(f"{cluster.leader().name} leads, 2 of 3")
    cluster.pause(node)
    expect(verdict).to_contain_text("The node does not answer. What you see is from")
    cluster.kill(node)
    node.paused = False
    cluster.heal()
    expect(verdict).to_contain_text("3 of 3")
    for other in cluster.nodes:
        if other is not node:
            cluster.kill(other, signal.SIGKILL)
    expect(verdict).to_contain_text("Failing. Writes wait")
    # Neither is ready without the other.
    for process in [cluster.restarting(one) for one in cluster.nodes if one is not node]:
        process.wait(60)
    for other in cluster.nodes:
        cluster.has_restarted(other)


def test_a_switchover_works_with_the_keyboard_alone(cluster, visit):
    leader = cluster.leader()
    page, term = visit(leader), leader.term()
    expect(page.locator("#verdict")).to_contain_text("3 of 3")
    for key in ("Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("dialog", name="Hand the leadership over?")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.locator("nav button").first).to_be_focused()
    for key in ("Enter", "ArrowDown"):
        page.keyboard.press(key)
    chosen = page.locator("[name=to]").input_value()
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_label("Token")).to_be_focused()
    log_in(page, "wrong")
    expect(page.locator("#login-error")).to_have_text("this is not the token")
    assert leader.term() == term, "nothing happens before the answer and the token"
    log_in(page)
    expect(page.locator("#outcome")).to_have_text(f"{chosen} leads now.")
    assert cluster.leader().name == chosen
    expect(page.locator("#history")).to_contain_text(f"switchover from {leader.name}")


def test_buttons_back_up_restore_undo_and_check(cluster, visit, tmp_path):
    name, node = "--force 顧客 <b>.db", cluster.followers()[0]
    cluster.create(name, TABLE, ROWS)
    page = visit(node)
    outcome = ask(page, "Back up now")
    log_in(page)
    expect(outcome).to_contain_text("there is no backup")

    def count(database):
        return node.sql(database, "SELECT count(*) FROM t")[0][0]

    with backing_up(cluster.nodes, Target.in_folder(tmp_path / "backup"), drill_interval="2s"):
        expect(ask(page, "Back up now")).to_contain_text("has everything")
        before = moment()
        node.sql(name, "DELETE FROM t")
        back_up(node)
        expect(ask(page, "Restore", database=name, state="$(yesterday)")).to_contain_text(
            "$(yesterday)"
        )
        expect(ask(page, "Restore", database=name, state=before, name="-copy.db")).to_contain_text(
            "was restored"
        )
        assert (count(name), count("-copy.db")) == (0, 40)
        expect(ask(page, "Restore", database=name, state=before)).to_contain_text("take that back")
        assert count(name) == 40
        undo = re.search(r"\w{16}/\w{16}", outcome.inner_text())[0]
        expect(ask(page, "Restore", database=name, state=undo)).to_contain_text("was restored")
        assert count(name) == 0
        proven = page.locator("#backups [data-column='Last proven restore']")
        expect(proven).to_contain_text("UTC")
    cluster.settle("-copy.db")
    expect(ask(page, "Check")).to_contain_text("sound, and the same on all nodes")
    expect(ask(page, "Check", database="none.db")).to_contain_text("missing on n1")


def test_on_a_new_cluster_a_login_restores_a_folder_from_a_phone(make_cluster, visit, tmp_path):
    cluster = make_cluster()
    node = cluster.leader()
    run("sh", "-c", 'mkdir "$1/shop" && echo first > "$1/shop/a.txt"', "sh", node.mount)
    page = visit(node, viewport={"width": 360, "height": 740})
    expect(page.locator("#problems")).to_contain_text("there is no backup")
    expect(page.locator("#verdict")).to_contain_text(re.compile("At risk|Failing"))
    expect(page.locator("#files")).to_contain_text("iB on each node")
    expect(page.locator("#doctor-node")).to_contain_text(node.name)
    assert page.locator("html").evaluate("html => html.scrollHeight") < 3000
    page.goto(cluster.command("login", "--config", node.config).stdout.strip())
    with backing_up(cluster.nodes, Target.in_folder(tmp_path / "backup")):
        expect(ask(page, "Back up now")).to_contain_text("has everything")
        assert "token" not in page.url
        expect(page.locator("#backups [data-column='Restorable from']")).to_contain_text("UTC")
        before = moment()
        run("rm", node.mount / "shop/a.txt")
        expect(ask(page, "Browse the backup", at=before)).to_contain_text("shop/a.txt")
        expect(ask(page, "Restore", database="shop", state=before)).to_contain_text(
            "take that back"
        )
    assert run("cat", node.mount / "shop/a.txt").stdout == "first\n"


def test_the_join_command_on_the_page_adds_a_member(cluster, visit, tmp_path):
    page = visit(cluster.nodes[0])
    with taken_down([Machine(tmp_path, "n4", PROGRAM)]) as (new,):
        place = dict(zip(new.place()[::2], new.place()[1::2], strict=True))
        outcome = ask(
            page, "Add a member", name=place.pop("--name"), address=place.pop("--address")
        )
        log_in(page)
        expect(outcome).to_contain_text("litefs-py join")
        _, *words = shlex.split(outcome.inner_text(), comments=True)
        new.cli(*words, *(word for pair in place.items() for word in pair), check=True)
        new.configure().start()
        expect(row(page, "members", "n4")).to_contain_text("voterready")
        cluster.command("member", "remove", "n4", "--dir", cluster.folder)


def test_remote_visitors_see_nothing_without_the_token(make_cluster, settings, visit):
    """authenticated-access."""
    cluster = make_cluster(nodes=1, settings=settings)
    (node,) = cluster.nodes
    cluster.create("secret.db", TABLE)
    address = node.api.removeprefix("http://")
    cluster.configure({address: address.replace("127.0.0.1", "0.0.0.0")})
    cluster.restart(node)
    page = visit(node)
    expect(page.get_by_role("dialog", name="Log in")).to_be_visible()
    assert "secret.db" not in page.content()
    log_in(page)
    expect(page.locator("#databases")).to_contain_text("secret.db")
    page.reload()
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("dialog", name="Log in")).to_be_visible()
    assert "secret.db" not in page.content()


MAKE = """
import sqlite3, sys
for name in sys.argv[1:]:
    with sqlite3.connect(name, timeout=30) as connection:
        connection.execute("CREATE TABLE t(x)")
    connection.close()
"""


def test_a_thousand_unicode_names_fit_a_phone_in_dark_mode(make_cluster, visit):
    (node,) = make_cluster(nodes=1).nodes
    names = [*NAMES, *(f"customer-{number:03}.db" for number in range(1000 - len(NAMES)))]
    run(sys.executable, "-c", MAKE, *map(node.db, names), deadline=300)
    wait_for(lambda: len(node.databases()) == 1000, 30, "all databases")
    page = visit(node, viewport={"width": 360, "height": 740}, color_scheme="dark", has_touch=True)
    expect(page.locator("#count")).to_have_text("50 of 1,000")
    for _ in range(3):
        page.get_by_role("button", name="Show more").tap()
    shown = page.locator("#databases [data-column=Name]")
    assert sorted(shown.all_text_contents()) == sorted(names)
    assert page.locator("img").count() == 0
    assert page.locator("html").evaluate("html => html.scrollWidth") <= 360
    background = page.locator("body").evaluate("body => getComputedStyle(body).backgroundColor")
    assert max(map(int, re.findall(r"\d+", background))) < 50
    for typed, found in (("КЛИЕНТ", "клиенты.db"), ("<img", NAMES[7]), ("ملا", "عملاء.db")):
        page.get_by_label("Find").fill(typed)
        expect(shown).to_have_text([found])
    page.get_by_label("Find").fill("")
    page.get_by_label("Sort by").select_option("size")
    node.sql("customer-777.db", ROWS)
    expect(shown.first).to_have_text("customer-777.db")
