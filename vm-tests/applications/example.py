# machines: n1
# engines: embedded
# wants: docker example
# follows: example
# The example with each engine, by its page: writes through the proxy, the primary killed, and the rows found.


def lose_the_primary(engine):
    t.assertEqual([engine_of(n1, name) for name in NODES], [engine] * 3)
    t.assertEqual(times_applied(n1, "0001_initial"), 1)
    stored = store(n1, ["hello", *(f"before-{number}" for number in range(6))])
    make_primary(n1, "n1")
    if engine == "litefs":
        # It replicates after the commit.
        for name in NODES[1:]:
            catch_up(n1, name)
    follow(n1, "Lose a node")
    for name in NODES:
        t.assertEqual(set(notes_on(n1, name)), stored | {"again"}, name)


n1.start()
load_base_images(n1)

with subtest("the default engine"):
    follow(n1, "Start it", CHECKOUT)
    lose_the_primary("embedded")

with subtest("the server has neither root nor the secret"):
    secret = n1.succeed(inside("n1", "cat /secrets/cluster"))
    t.assertRegex(secret, "^[0-9a-f]{64}$")
    t.assertIn("denied", n1.fail("docker exec -u www-data notes-n1-1 cat /secrets/cluster 2>&1"))
    processes = n1.succeed("docker top notes-n1-1 -o pid,user,args").splitlines()[1:]
    servers = [line.split()[1] for line in processes if "bin/gunicorn" in line]
    t.assertEqual(set(servers), {"www-data"})
    shown = in_example(n1, "docker compose logs; docker inspect notes-n1-1; ps axeww")
    t.assertNotIn(secret, shown)

with subtest("the page has the example's settings"):
    settings = n1.succeed(f"cat {EXAMPLE}/mysite/settings.py")
    t.assertIn(block_of(n1, "Your own project")[0], settings)

with subtest("LiteFS"):
    follow(n1, "Choose the engine")
    t.assertNotEqual(n1.succeed(inside("n1", "cat /secrets/cluster")), secret)
    lose_the_primary("litefs")
