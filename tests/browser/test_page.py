"""What an operator sees and does on the page."""

import re
import shlex
import signal
import sys
from contextlib import ExitStack, contextmanager
from urllib.parse import parse_qsl, urlsplit

import pytest

from harness import LOG_SCHEMA, PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, moment
from harness.guards import LONG_LEASE, Guard, running, status_of, wait_for_state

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
    page.get_by_role("button", name=button, exact=True).click()
    for name, value in fields.items():
        field = page.locator(f"#fields [name={name}]")
        (field.select_option if name == "to" else field.fill)(value)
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
        role = "leader" if member is leader else "follower"
        facts = rf"{role}ready.*\d+ m?s{version}.*iB of .*iB\d+ d left\d+ d left"
        expect(row(page, "members", member.name)).to_have_text(re.compile(facts))
    passed = row(page, "doctor", "fuse")
    expect(passed).to_contain_text("/dev/fuse can be used")
    expect(passed).to_be_hidden()
    page.get_by_text(re.compile(r"\d+ of \d+ checks passed")).click()
    expect(passed).to_be_visible()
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


def test_graphs_show_commits_and_their_latency(cluster, db, visit):
    node, other = cluster.nodes[:2]
    cluster.create(db, *LOG_SCHEMA, on=other)
    page = visit(node)
    commits, latency = (page.locator(f"#{name} strong") for name in ("commits", "latency"))
    with cluster.writing(db, other):
        expect(commits).to_have_text(re.compile(r"^[1-9][\d,.]*/s"))
        expect(latency).to_have_text(f"no commits on {node.name}")
    with cluster.writing(db, node):
        expect(latency).to_have_text(re.compile(r"^(?!0 )[\d,.]+ ms"))
    for graph in page.locator("#graphs path").all():
        assert graph.evaluate("path => path.getBBox().height") > 90


def test_checks_that_fail_or_are_unknown_are_not_folded_away(cluster, visit):
    page = visit(cluster.leader())
    expect(page.locator("#doctor-count")).to_contain_text("passed")
    checks = [
        {"name": "fuse", "state": "fine", "found": "usable"},
        {"name": "clock", "state": "wrong", "found": "<b>late", "advice": "set it"},
    ]
    page.route("**/doctor", lambda route: route.fulfill(json=checks))
    page.locator("#doctor-again").click()
    expect(page.locator("#doctor-count")).to_have_text("1 of 2 checks passed")
    expect(page.get_by_text("<b>late")).to_be_visible()
    page.route("**/doctor", lambda route: route.abort())
    page.locator("#doctor-again").click()
    expect(page.get_by_text("The state of the machine is unknown")).to_be_visible()
    expect(page.locator("#doctor-count")).to_be_hidden()


@contextmanager
def guarded(name, *nodes):
    """Runs counter.py on the first node, with the others as its standbys. Yields the guards."""
    with ExitStack() as stack:
        stack.callback(nodes[0].by_socket, f"/applications/{name}", "DELETE")
        guards = [Guard(node, name, *LONG_LEASE) for node in nodes]
        for guard in guards:
            stack.callback(guard.stop)
            guard.start()
            wait_for_state(nodes[0], name, "running", node=nodes[0].name)
        yield guards


def part(card, name):
    return card.locator(f"[data-part={name}]")


def test_an_application_is_moved_stopped_started_and_restored(cluster, visit, tmp_path):
    node, first, second = cluster.nodes
    with guarded("shop", first, second) as guards:
        page = visit(node, viewport={"width": 360, "height": 740})
        card, outcome = page.get_by_role("article", name="shop"), page.locator("#outcome")
        expect(part(card, "machine")).to_have_text(first.name)
        expect(part(card, "standbys")).to_have_text(second.name)
        expect(card.get_by_role("link")).to_have_attribute(
            "href", f"http://127.0.0.1:{guards[0].port}/"
        )
        for button in ("Start shop", "Restore shop"):
            expect(card.get_by_role("button", name=button)).to_be_disabled()
        card.get_by_text("Timeline").click()

        ask(page, "Move shop", to=second.name)
        log_in(page)
        expect(outcome).to_have_text(f"shop is running on {second.name}.")
        assert guards[0].get()["node"] == second.name
        page.keyboard.press("Escape")
        expect(part(card, "machine")).to_have_text(second.name)
        expect(card.get_by_role("button", name="Move shop")).to_be_focused()

        guards[1].stop()
        changes = [
            f"moved from {second.name} to {first.name}",
            f"moved from {first.name} to {second.name}",
            f"started on {first.name}",
        ]
        expect(part(card, "entries").locator("span")).to_have_text(changes)
        expect(part(card, "problems")).to_contain_text(
            "shop has no standby that is readyWhat to do: "
        )
        assert page.locator("html").evaluate("html => html.scrollWidth") <= 360
        page.reload()
        expect(part(card, "entries").locator("span")).to_have_text(changes)
        expect(part(card, "entries").locator("small").first).to_have_text(
            re.compile(r"^[\d :-]+ UTC$")
        )

        expect(ask(page, "Stop shop")).to_have_text("shop is stopped.")
        assert status_of(first, "shop")["state"] == "stopped"
        expect(ask(page, "Start shop")).to_have_text(f"shop is running on {first.name}.")

        with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
            assert guards[0].get("/count")["count"] == 1
            back_up(node)
            before = moment()
            assert guards[0].get("/count")["count"] == 2
            expect(ask(page, "Restore shop", at=before)).to_contain_text("take that back")
            expect(visit(first).locator("#last-restore")).to_contain_text("take that back")
        assert guards[0].get("/count")["count"] == 2
        page.keyboard.press("Escape")
        card.get_by_text("Releases").first.click()
        releases = part(card, "release-list").locator("li")
        expect(releases).to_contain_text(
            [f"restore from {node.name}: passed (present)", "1: found"]
        )
        expect(releases.last).to_contain_text("litefs-py app rollback shop 1")
    expect(page.locator("#applications-section")).to_be_hidden()


def test_a_card_has_the_link_and_the_problems_of_its_application(cluster, visit):
    """The test changes the node's answers, because its machine has no floating address."""
    node, changed = cluster.leader(), {}
    texts = {
        "web": "web: it is not protected on n1: <i>x",
        "web2": "web2: n2 is no standby: it is old",
    }

    def answer(route):
        status = node.ask("/cluster")[1]
        for application in status["applications"]:
            application["port"] = changed["port"]
            application["options"]["address"] = changed["address"]
        status["quorum"]["ok"] = changed["has_quorum"]
        status["safety"]["problems"] = [
            {"area": "applications", "level": "at_risk", "application": name, "text": text}
            for name, text in texts.items()
        ]
        route.fulfill(json=status)

    with running(node, "web") as guard:
        page = visit(node)
        card = page.get_by_role("article", name="web")
        expect(part(card, "state")).to_have_text("running")
        expect(card.get_by_role("link")).to_have_count(0)
        changed.update(address="fd77::50", port=443, has_quorum=False)
        page.route("**/cluster", answer)
        expect(card.get_by_role("link")).to_have_attribute("href", "https://[fd77::50]/")
        expect(part(card, "problems")).to_have_text("it is not protected on n1: <i>x")
        expect(part(card, "state")).to_have_text("unknown, was running")
        page.unroute_all(behavior="wait")
        guard.stop()
        expect(page.locator("#problems")).to_contain_text("web is not running on any machine")
        expect(part(card, "problems")).to_contain_text("web is not running on any machine")


def test_the_log_merges_the_journals_and_stays_where_it_is_read(cluster, visit):
    """The test plays the journals, because its guard is no systemd service."""
    journals = {
        "n1": [(second, f"line {second}") for second in range(0, 100, 2)],
        "n2": [(1, "\x1b[1;31m<img src=x>\x1b[0m red")],
    }

    def answer(route):
        query = dict(parse_qsl(urlsplit(route.request.url).query))
        if (journal := journals.get(query["node"])) is None:
            return route.fulfill(status=503, json={"error": "no journalctl"})
        new = journal[int(query.get("after", 0)) :]
        lines = [{"time_ms": second * 1000, "text": text} for second, text in new]
        return route.fulfill(json={"lines": lines, "cursor": str(len(journal)), "is_kept": True})

    node, asked = cluster.leader(), []
    with running(node, "blog"):
        page = visit(node)
        page.on("request", lambda request: "/log?" in request.url and asked.append(request))
        card = page.get_by_role("article", name="blog")
        expect(part(card, "newest")).to_contain_text("started on")
        assert asked == []
        card.get_by_text("Log", exact=True).click()
        card.get_by_role("button", name="Log in").click()
        log_in(page)
        expect(part(card, "notes")).to_contain_text(f"{node.name} keeps no log")

        page.route("**/log?*", answer)
        log, lines = card.get_by_role("log"), card.get_by_role("log").locator("bdi")
        expect(part(card, "notes")).to_have_text("n3: no journalctl")
        expect(lines).to_have_count(51)
        assert lines.all_text_contents()[:3] == ["line 0", "<img src=x> red", "line 2"]
        assert log.evaluate("log => log.scrollTop") > 0
        lines.first.select_text()
        log.evaluate("log => log.scrollTop = 0")
        journals["n2"].append((97, "late"))
        expect(lines.nth(-2)).to_have_text("late")
        assert lines.count() == 52
        assert log.evaluate("log => [log.scrollTop, String(getSelection())]") == [0, "line 0"]


def test_the_log_has_each_line_of_a_burst_and_loads_earlier_ones(cluster, visit):
    """The test writes the file that `litefs-py dev` keeps in the place of a journal."""
    node = cluster.leader()
    (directory := node.directory / "apps" / "chatty").mkdir(parents=True)

    def write(numbers):
        with (directory / "log").open("a") as log:
            log.writelines(f"{number + 1}000 line {number}\n" for number in numbers)

    write(range(300))
    with running(node, "chatty"):
        page = visit(node)
        page.get_by_role("button", name="Log in").click()
        log_in(page)
        card = page.get_by_role("article", name="chatty")
        card.get_by_text("Log", exact=True).click()
        lines = card.get_by_role("log").locator("bdi")
        expect(lines).to_have_count(200)
        write(range(300, 2500))
        expect(lines).to_have_count(2400)
        card.get_by_role("button", name="Load earlier lines").click()
        expect(lines).to_have_count(2500)
        assert lines.all_text_contents() == [f"line {number}" for number in range(2500)]


def test_the_log_marks_where_the_lines_of_one_member_are_not_loaded(cluster, visit):
    """The application has moved from the first node to the second, which has logged more than the page loads."""
    first, second, _ = cluster.nodes
    for node, numbers in ((first, range(10)), (second, range(10, 260))):
        (directory := node.directory / "apps" / "moved").mkdir(parents=True)
        (directory / "log").write_text("".join(f"{it + 1}000 line {it}\n" for it in numbers))
    with running(first, "moved"):
        page = visit(first)
        page.get_by_role("button", name="Log in").click()
        log_in(page)
        expect(page.get_by_role("button", name="Log out")).to_be_focused()
        card = page.get_by_role("article", name="moved")
        card.get_by_text("Log", exact=True).click()
        rows = card.get_by_role("log").locator("div")
        expect(rows).to_have_count(211)
        before, gap, after = rows.all_text_contents()[9:12]
        assert before.endswith("line 9") and after.endswith("line 60")
        assert gap == f"[the earlier lines of {second.name} are not loaded]"
        earlier = card.get_by_role("button", name="Load earlier lines")
        earlier.click()
        expect(rows).to_have_text([re.compile(f"line {number}$") for number in range(260)])
        expect(earlier).to_be_hidden()


def test_errors_go_away_when_the_node_answers_again(cluster, visit):
    """The test plays the outage, during which the operator tries to log out and to check the machine."""
    page = visit(cluster.leader())
    page.get_by_role("button", name="Log in").click()
    log_in(page)
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    for button, error in (
        ("Check the machine again", "The state of the machine is unknown"),
        ("Log out", "You are still logged in"),
    ):
        page.route("**/*", lambda route: route.abort())
        expect(page.locator("#verdict")).to_contain_text("does not answer")
        page.get_by_role("button", name=button).click()
        expect(page.get_by_text(error)).to_be_visible()
        page.unroute_all(behavior="wait")
        expect(page.get_by_text(error)).to_be_hidden()
    expect(page.get_by_role("button", name="Log in")).to_be_visible()


def test_a_hidden_page_and_an_old_one_do_not_say_safe(cluster, visit):
    """The test changes the node's answers, and plays the browser that hides the page and stops its timers."""
    node, safety = cluster.leader(), {"level": "safe", "problems": []}
    page = visit(node)
    page.route(
        "**/cluster", lambda it: it.fulfill(json=node.ask("/cluster")[1] | {"safety": safety})
    )
    verdict = page.locator("#verdict")
    expect(verdict).to_contain_text("Safe. ")
    silent = [{"name": "n9", "error": "it has not reported its condition", "report": None}]
    page.route("**/nodes", lambda route: route.fulfill(json=silent))
    expect(verdict).to_contain_text("Safety unknown. ")
    page.route("**/nodes", lambda route: route.fulfill(json=[]))
    expect(page).to_have_title(re.compile(r"^\w"))

    page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
    safety.update(level="failing")
    expect(page).to_have_title(re.compile(r"^\(!\) "))
    safety.update(level="safe")
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    expect(verdict).to_contain_text("Safe. ")
    after_an_hour = """() => {
        view.answeredMs -= 3600e3;
        document.dispatchEvent(new Event("visibilitychange"));
        return byId("verdict").textContent;
    }"""
    assert "What you see is from" in page.evaluate(after_an_hour)
    page.unroute_all(behavior="wait")


def follow(page, link):
    """The open page removes the link's fragment at once, which `goto` can take for an interruption."""
    page.evaluate("link => location.assign(link)", link)


def test_a_wrong_link_is_refused_and_logging_out_ends_a_right_one(cluster, visit):
    node, other, _ = cluster.nodes
    link, foreign = (
        cluster.command("login", "--config", one.config).stdout.strip() for one in (node, other)
    )
    page = visit(node)
    log_out = page.get_by_role("button", name="Log out")
    follow(page, f"{page.url}#{urlsplit(foreign).fragment}")
    expect(page.locator("#login-error")).to_contain_text("only on the node that made it")
    page.get_by_role("button", name="Cancel").click()
    expect(page.get_by_role("button", name="Log in")).to_be_visible()
    expect(log_out).to_be_hidden()
    follow(page, link)
    expect(log_out).to_be_visible()
    with page.expect_event("load"):
        log_out.click()
    expect(page.get_by_role("button", name="Log in")).to_be_visible()
    follow(page, link)
    expect(page.locator("#login-error")).to_contain_text("until you log out")
    expect(log_out).to_be_hidden()


def test_forms_refuse_what_cannot_work(cluster, visit):
    page = visit(cluster.leader())
    expect(ask(page, "Add a member", name="n2", address="h:1")).to_contain_text("a member already")
    expect(ask(page, "Add a member", name="n4", address="h:99999")).to_contain_text("65535")
    expect(ask(page, "Restore", database="app.db", name=" ")).to_be_hidden()
    expect(page.locator("#fields [name=name]:invalid")).to_be_focused()


def test_the_open_page_shows_nodes_that_die(cluster, visit):
    leader, node = cluster.leader(), cluster.followers()[0]
    page = visit(node)
    verdict = page.locator("#verdict")
    expect(verdict).to_contain_text("3 of 3")
    cluster.kill(leader)
    expect(row(page, "members", leader.name)).to_contain_text("unreachable")
    expect(page.locator("#problems")).to_contain_text(f"{leader.name}: it cannot be reached")
    expect(page.locator("#problems")).to_contain_text(f"member remove {leader.name}")
    lost = row(page, "history", f"{leader.name}: it cannot be reached").first
    expect(lost).to_contain_text("not over")
    expect(verdict).to_contain_text(f"{cluster.leader().name} leads, 2 of 3")
    cluster.pause(node)
    expect(verdict).to_contain_text("The node does not answer. What you see is from")
    cluster.kill(node)
    node.paused = False
    cluster.heal()
    expect(verdict).to_contain_text("3 of 3")
    expect(lost).not_to_contain_text("not over")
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
    for key in ("Tab", "Tab", "Enter"):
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
    expect(page.locator("#login-error")).to_contain_text("does not accept that")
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

    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup"), drill_interval="2s"):
        expect(ask(page, "Back up now")).to_contain_text("has everything")
        before = moment()
        node.sql(name, "DELETE FROM t")
        back_up(node)
        expect(ask(page, "Restore", database=name, state="$(yesterday)")).to_contain_text(
            "$(yesterday)"
        )
        last = page.locator("#last-restore")
        expect(last).to_contain_text(re.compile(r"UTC: The restore of .* failed"))
        cluster.command("restore", "--in-place", "--config", node.config, "--", name)
        expect(last).not_to_contain_text("failed")
        expect(ask(page, "Restore", database=name, state=before, name="-copy.db")).to_contain_text(
            "was restored"
        )
        assert (count(name), count("-copy.db")) == (0, 40)
        expect(ask(page, "Restore", database=name, state=before)).to_contain_text("take that back")
        assert count(name) == 40
        undo = re.search(r"\w{16}/\w{16}", outcome.inner_text())[0]
        expect(ask(page, "Restore", database=name, state=undo)).to_contain_text("was restored")
        assert count(name) == 0
        # This name would also be a position.
        run(PROGRAM, "backup", "keep", "a", "--config", node.config)
        node.sql(name, ROWS)
        expect(ask(page, "Restore", database=name, state="a")).to_contain_text("was restored")
        assert count(name) == 0
        proven = page.locator("#backups [data-column='Last test restore']")
        expect(proven).to_contain_text("UTC")
    cluster.settle("-copy.db")
    expect(ask(page, "Check")).to_contain_text("intact, and the same on all nodes")
    expect(ask(page, "Check", database="none.db")).to_contain_text("missing on n1")


def test_on_a_new_cluster_a_login_restores_a_directory_from_a_phone(make_cluster, visit, tmp_path):
    cluster = make_cluster()
    node = cluster.leader()
    make = 'mkdir -p "$1/shop/<b> é" && echo first | tee "$1/shop/a.txt" > "$1/shop/<b> é/b.txt"'
    run("sh", "-c", make, "sh", node.mount)
    page = visit(node, viewport={"width": 360, "height": 740})
    expect(page.locator("#problems")).to_contain_text("there is no backup")
    expect(page.locator("#verdict")).to_contain_text(re.compile("At risk|Failing"))
    expect(page.locator("#files")).to_contain_text("iB on each node")
    expect(page.locator("#doctor-node")).to_contain_text(node.name)
    assert page.locator("html").evaluate("html => html.scrollHeight") < 3000
    follow(page, cluster.command("login", "--config", node.config).stdout.strip())
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        expect(ask(page, "Back up now")).to_contain_text("has everything")
        assert "token" not in page.url
        expect(page.locator("#backups [data-column='Restorable from']")).to_contain_text("UTC")
        cluster.command("backup", "keep", "first-with-a-rather-long-name", "--config", node.config)
        before = moment()
        run("rm", node.mount / "shop/a.txt", node.mount / "shop/<b> é/b.txt")
        back_up(node)
        page.locator("#cancel").click()
        page.get_by_role("button", name="Browse the backup").click()
        browser = page.get_by_role("dialog", name="The backup")
        names = browser.get_by_role("listitem").locator("bdi")
        browser.get_by_role("button", name="shop/").click()
        expect(names).to_have_text(["<b> é/"])
        browser.get_by_label("Kept states").select_option(index=1)
        expect(names).to_have_text(["<b> é/", "a.txt"])
        expect(browser.get_by_label("Kept states")).to_contain_text("first")
        assert browser.evaluate("dialog => dialog.scrollWidth - dialog.clientWidth") == 0
        browser.get_by_role("button", name="1 day ago").click()
        expect(browser.get_by_role("status")).to_have_class("bad")
        browser.get_by_label("Time", exact=True).fill(before)
        page.keyboard.press("Enter")
        expect(names).to_have_text(["<b> é/", "a.txt"])
        browser.get_by_role("button", name="<b> é/").click()
        expect(ask(page, "Restore shop/<b> é/b.txt")).to_contain_text("was restored")
        assert run("cat", node.mount / "shop/<b> é/b.txt").stdout == "first\n"
        assert run("ls", node.mount / "shop").stdout == "<b> é\n"
        page.locator("#cancel").click()
        browser.get_by_role("button", name="Everything").click()
        expect(ask(page, "Restore shop")).to_contain_text("take that back")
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
        expect(row(page, "members", "n4")).to_contain_text("followerready")
        cluster.command("member", "remove", "n4", "--dir", cluster.directory)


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
