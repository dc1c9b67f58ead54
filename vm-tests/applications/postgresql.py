# machines: n1 n2 n3
# engines: embedded
# wants: docker
# follows: servers
# Debian's PostgreSQL, whose unit only stands for the real server.
live(POSTGRESQL)

with subtest("an attempt that fails leaves the server as it was, and the other machines alone"):
    for node in (n1, n2):
        node.succeed("systemctl enable --now postgresql 2>&1")
    add = "litefs-py app add pg --unit postgresql --lease 10s --yes"
    plan = n1.fail(f"echo no | {add.removesuffix(' --yes')} 2>&1")
    t.assertIn("cannot be made to wait, because other users can reach its Unix socket", plan)
    private = "/etc/postgresql/17/main/conf.d/private.conf"
    n1.succeed(f"echo 'unix_socket_permissions = 0700' > {private}; systemctl restart postgresql")
    # The server has to be up within the timeout, so that the health check is what fails.
    told = n1.fail(f"{add} --address {ADDRESS} --health-command false --start-timeout 15s 2>&1")
    t.assertRegex(told, "(?s)pg runs again as it did before.*pg was not added: .*exit status: 1")
    POSTGRESQL.knows(n1, "plain")
    n1.fail("findmnt /var/lib/postgresql", "test -e /litefs/pg")
    for node in (n1, n2):
        node.succeed("systemctl is-enabled postgresql", "systemctl is-active postgresql@17-main")
    n1.succeed(f"rm {private}; systemctl restart postgresql")

with subtest("the real server is fenced and watched"):
    n3.succeed("mv /etc/postgresql/17/main/pg_hba.conf /root")
    told = said(n1, f"{add} --health-interval 1s")
    t.assertIn(
        "n3 is no standby: it lacks the settings in /etc/postgresql/17/main/pg_hba.conf", told
    )
    n2.execute("systemctl start postgresql@17-main")
    n2.fail("pgrep -x postgres")
    epoch = application(n1, "pg")["epoch"]
    # The stop lasts until the guard has seen it under way, when it still looks like a restart.
    hold = "[Service]\nExecStopPost=/bin/sh -c 'while test -e /run/hold; do sleep 0.1; done'\n"
    put(n1, "/run/systemd/system/postgresql@17-main.service.d/hold.conf", hold)
    n1.succeed("touch /run/hold", "systemctl daemon-reload")
    n1.succeed("systemctl stop --no-block postgresql@17-main")
    retry(lambda _: application(n2, "pg")["state"] == "starting", 30)
    n1.succeed("rm /run/hold")
    until_listed(n2, "somebody has stopped postgresql@17-main.service")
    n1.succeed("systemctl start postgresql@17-main")
    until_running(n2, "pg", standbys=1)
    t.assertEqual(application(n2, "pg")["epoch"], epoch)
    n1.succeed("pkill -STOP -x postgres")
    retry(lambda _: application(n2, "pg")["state"] != "running", 10)
    n1.execute("pkill -CONT -x postgres")
    POSTGRESQL.knows(until_running(n2, "pg", standbys=1), "plain")
