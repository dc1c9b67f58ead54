# machines: n1 n2
# engines: embedded
# wants: mail
# Messages arrive as mail from the packaged unit, with each of Debian's mail programs. n2 is the relay.
# Like a real one with TLS, it takes a moment to greet, so the delivery outlasts `sendmail`.
RELAY = r"""
import socketserver, time
class Session(socketserver.StreamRequestHandler):
    def handle(self):
        time.sleep(1)
        self.wfile.write(b"220 relay\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                text = b"".join(iter(self.rfile.readline, b".\r\n"))
                with open("/root/relayed", "ab") as file:
                    file.write(text)
            self.wfile.write(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 fine\r\n")
socketserver.ThreadingTCPServer(("", 2525), Session).serve_forever()
"""
SETTINGS = {
    "dma": r"printf 'SMARTHOST 192.168.1.2\nPORT 2525\n' > /etc/dma/dma.conf",
    "exim4-daemon-light": (
        "printf '%s\\n' dc_eximconfig_configtype=smarthost dc_smarthost=192.168.1.2::2525 "
        ">> /etc/exim4/update-exim4.conf.conf; update-exim4.conf; systemctl restart exim4"
    ),
    "postfix": (
        "postconf relayhost=[192.168.1.2]:2525 smtp_host_lookup=native myhostname=n1.example.test; "
        "systemctl restart postfix"
    ),
}

start_all()
for machine in machines:
    machine.wait_for_unit("multi-user.target", timeout=120)
put(n2, "/root/relay.py", RELAY)
n2.succeed("systemd-run --unit=relay python3 /root/relay.py 2>&1")
n2.wait_for_open_port(2525)
begin(n1)
n1.succeed(
    "echo 'notify: [{command: [/usr/sbin/sendmail, me@example.test], after: 1h}]' >> /etc/litefs-py/config.yml",
    "echo postfix postfix/main_mailer_type select Internet Site | debconf-set-selections",
    "systemctl restart litefs-py",
)
ready(n1)

for package, settings in SETTINGS.items():
    with subtest(package):
        install = f"apt-get install --yes --no-install-recommends /root/mail/{package}/*.deb"
        n1.succeed(f"DEBIAN_FRONTEND=noninteractive {install} 2>&1", f"({settings}) 2>&1")
        n2.succeed("rm -f /root/relayed")
        t.assertIn("handed over", n1.succeed("litefs-py notify test"))
        # The next run of a mail queue is minutes away.
        n2.wait_until_succeeds("grep 'Test from n1' /root/relayed", timeout=20)
        n2.succeed("grep '^To: me@example.test' /root/relayed")
