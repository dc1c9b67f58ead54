# machines: n1
# engines: embedded
# What a node has systemd do: run a command for messages, and keep an application's log.
import urllib.parse

# Like Exim, this program changes its groups, and delivers in a child after it has exited. mail.py has the real ones.
SENDMAIL = r"""
    #!/bin/sh -e
    test -e /root/is-set-up || { echo 'there is no relay' >&2; exit 78; }
    setpriv --regid 65534 --clear-groups true
    { echo "$@"; cat; } > /root/queued
    (while kill -0 $$; do sleep 0.1; done; sleep 0.5; mv /root/queued /root/delivered) > /dev/null 2>&1 &
"""
RECEIVER = {"command": ["/root/sendmail", "me@example.test", "pa${ss}%n"], "after": "1h"}


def log(query):
    token = n1.succeed("litefs-py login").strip().split("#token=")[1]
    url = f"http://127.0.0.1:8008/applications/chatty/log?{query}"
    return json.loads(n1.succeed(f"curl -sf -H 'authorization: Bearer {token}' '{url}'"))


def texts_after(cursor):
    """The guard's own lines are left out."""
    texts = [line["text"] for line in log(f"after={cursor}")["lines"]]
    return [text for text in texts if text.endswith(("read", "kept", "]"))]


def until_logged(words):
    n1.wait_until_succeeds(f"litefs-py app logs chatty | grep -F '{words}'", timeout=30)


start_all()
n1.wait_for_unit("multi-user.target", timeout=120)
begin(n1)

with subtest("a command for messages runs outside the node's sandbox"):
    put(n1, "/root/sendmail", SENDMAIL)
    put(n1, "/etc/litefs-py/config.override.yml", json.dumps({"notify": [RECEIVER]}))
    n1.succeed("chmod +x /root/sendmail", "systemctl restart litefs-py")
    ready(n1)
    t.assertIn("exit status: 78: there is no relay", n1.fail("litefs-py notify test"))
    n1.succeed("touch /root/is-set-up", "litefs-py notify test")
    delivered = n1.wait_until_succeeds("cat /root/delivered", timeout=30)
    t.assertIn("me@example.test pa${ss}%n\nTo: me@example.test\nSubject: [app] Test", delivered)
    n1.fail("journalctl | grep -F 'ss}%n'")

with subtest("the log has its last lines, however long they are"):
    n1.succeed(
        "touch /root/lines",
        "systemd-run --unit=chatty -p LogRateLimitIntervalSec=3s -p LogRateLimitBurst=100 "
        "litefs-py run chatty --data /litefs/chatty -- tail -n +1 -f /root/lines 2>&1",
        "seq -f 'long %05000g' 60 >> /root/lines",
    )
    until_logged("00060")
    lines = n1.succeed("litefs-py app logs chatty -n 1000 | grep ' long '").splitlines()
    t.assertEqual([int(line[-2:]) for line in lines], list(range(1, 61)))

with subtest("lines that the journal has deleted leave a mark"):
    n1.succeed("echo read >> /root/lines")
    until_logged("n1 read")
    after = urllib.parse.quote(log("lines=1")["cursor"])
    n1.succeed("echo unread >> /root/lines")
    until_logged("n1 unread")
    t.assertEqual(texts_after(after), ["unread"])
    n1.wait_until_succeeds(
        "journalctl --rotate --vacuum-size=1 2>&1; ! journalctl --unit chatty | grep unread",
        timeout=30,
    )
    n1.succeed("echo kept >> /root/lines")
    until_logged("n1 kept")
    mark, kept = texts_after(after)
    t.assertEqual((mark.startswith("[lines may be missing here"), kept), (True, "kept"))

with subtest("lines beyond the rate limit leave a mark"):
    n1.succeed("seq 5000 >> /root/lines")
    n1.wait_until_succeeds(
        "echo more >> /root/lines; litefs-py app logs chatty | grep 'lines are missing here'",
        timeout=30,
    )
