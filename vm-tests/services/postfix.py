# machines: n1 n2
# engines: embedded
# wants: docker
# packages: postfix
# Postfix takes mail by SMTP and from `sendmail`. It delivers Ada's, and keeps Bob's in its queue, because his filter defers them.
BOB = "useradd --create-home bob; echo '\"|exit 75\"' > /home/bob/.forward"
CLIENT = """
import smtplib, sys
with smtplib.SMTP("localhost", timeout=60) as server:
    server.sendmail("root@localhost", ["ada@localhost"], f"Subject: {sys.argv[1]}")
"""


def job(node, number):
    until_listening(node, 25)
    python(node, CLIENT, f"letter{number}")
    node.succeed(
        f"echo 'Subject: later' | runuser -u ada -- /usr/sbin/sendmail -f sender{number} bob"
    )
    node.wait_until_succeeds(f"grep letter{number} /var/mail/ada", timeout=60)
    t.assertEqual(
        re.findall(r"letter\d", node.succeed("cat /var/mail/ada")), up_to(number, "letter{}")
    )
    for sender in up_to(number, "sender{}"):
        node.wait_until_succeeds(f"postqueue -j | grep deferred | grep {sender}", timeout=60)


prepare(BOB)
live("postfix", job)
