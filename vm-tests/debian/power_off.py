# machines: n1
# A machine that is switched off stops its applications first, and its node after them. Not for NixOS.
APPLICATION = """
[Unit]
Requires=litefs-py.target
After=litefs-py.target
[Service]
ExecStart=sleep infinity
ExecStop=/bin/sh -c 'sleep 1; sqlite3 /litefs/app.db "insert into stops values (1)"'
[Install]
WantedBy=litefs-py.target
"""

start_all()
n1.wait_for_unit("multi-user.target", timeout=120)
begin(n1)
sql(n1, "create table stops(a)")
n1.succeed(f"cat > /etc/systemd/system/myapp.service <<'END'\n{APPLICATION}\nEND")
n1.succeed("systemctl daemon-reload", "systemctl enable --now myapp", timeout=60)

n1.shutdown()
n1.start()
n1.wait_until_succeeds("systemctl is-active myapp", timeout=120)
t.assertEqual(sql(n1, "select count(*) from stops"), "1")
n1.fail("journalctl -u litefs-py -u litefs-py-stop | grep 'Failed with result'")
