# machines: n1 n2
# engines: embedded
# wants: docker
# packages: dovecot-imapd
# Dovecot stores a letter in a system user's inbox, and one in a folder. Those are in different directories.
CLIENT = r"""
import imaplib, re, sys
password, folder, subject = sys.argv[1:]
with imaplib.IMAP4("localhost", timeout=60) as server:
    server.login("ada", password)
    server.create(folder)
    done = server.append(folder, None, None, f"Subject: {subject}\r\n\r\n".encode())
    assert done[0] == "OK", done
    server.select(folder)
    print(*re.findall(r"letter\d", str(server.fetch("1:*", "(RFC822)"))))
"""


def job(node, number):
    until_listening(node, 143)
    for folder in ("INBOX", "Archive"):
        letters = python(node, CLIENT, PASSWORD, folder, f"letter{number}")
        t.assertEqual(letters.split(), up_to(number, "letter{}"))


prepare()
live("dovecot", job)
