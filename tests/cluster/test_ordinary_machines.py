"""Machines as people have them: with only IPv6, or with another program on a port of the node."""

import socket

from harness import PROGRAM, Machine, run, taken_down


def test_names_that_have_only_ipv6_make_a_cluster(tmp_path):
    hosts = tmp_path / "hosts"
    hosts.write_text("::1 n1.test n2.test\n127.0.0.1 localhost\n")
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2")]) as machines:
        first, second = machines
        for machine in machines:
            machine.mesh = machine.mesh.replace("127.0.0.1", f"{machine.name}.test")
        # Each worker of pytest has a mount namespace of its own.
        run("mount", "--bind", hosts, "/etc/hosts")
        try:
            first.init().start()
            second.become_member(first)
            second.sql("app.db", "CREATE TABLE t(x)")
            first.barrier()
            assert first.sql("app.db", "SELECT count(*) FROM t") == [[0]]
            assert "accepts connections" in first.ask_cli("doctor", check=False).stdout
        finally:
            run("umount", "/etc/hosts")


def test_the_node_and_doctor_name_the_setting_of_a_port_that_is_taken(tmp_path):
    with taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (machine,):
        machine.init()
        ports = {"api.listen": machine.api_port, "mesh.listen": int(machine.mesh.split(":")[1])}
        for setting, port in ports.items():
            with socket.create_server(("127.0.0.1", port)):
                assert setting in machine.ask_cli("doctor", check=False).stdout
                assert machine.start(ready=False).ends() != 0
                assert f"port in {setting}" in machine.log()
