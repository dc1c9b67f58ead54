# machines: n1 n2 n3
# engines: embedded
# wants: docker example
# follows: example
# The same files on three hosts, with each engine. The primary's host loses its power.
start_all()
for host in machines:
    load_base_images(host)
secret = n1.succeed("openssl rand -hex 32").strip()
first_commands, _ = block_of(n1, "On three hosts")

for engine in ("embedded", "litefs"):
    with subtest(f"{engine}: the cluster forms"):
        for host in reversed(machines):
            own = first_commands.replace("$N1 >>", f"${host.name.upper()} >>")
            own = own.replace(" n1 ", f" {host.name} ")
            put(host, f"{EXAMPLE}/.env", f"SECRET={secret}\nENGINE={engine}\n")
            put(host, "/root/up.sh", f"cd {EXAMPLE}\n{own}touch /root/is-up\n")
            host.succeed("rm -f /root/is-up; systemd-run -p User=root bash -e /root/up.sh 2>&1")
        stored = set()
        for host in machines:
            host.wait_for_file("/root/is-up", timeout=300)
            t.assertEqual(engine_of(host, host.name), engine)
            host.fail(inside(host.name, "test -e .env"))
        for host in machines:
            stored |= store(n1, [f"{host.name}-{number}" for number in range(3)], address(host))
        t.assertEqual(sum(times_applied(host, "0001_initial") for host in machines), 1)

    with subtest(f"{engine}: a deploy from another shell keeps the host in the cluster"):
        in_example(n2, "touch changed; docker compose up --build --wait n2 proxy")
        t.assertIn(f"{address(n2)}:4321", n2.succeed("docker port notes-n2-1"))

    with subtest(f"{engine}: the primary's host loses its power"):
        make_primary(n1, "n1")
        for host in (n2, n3):
            catch_up(host, host.name)
        n1.crash()
        stored |= store(n2, ["after"], address(n3))
        n1.wait_for_unit("docker.service", timeout=120)
        for host in machines:
            t.assertEqual(set(notes_on(host, host.name)), stored, host.name)
    for host in machines:
        in_example(host, "docker compose down --volumes")
