# What the scenarios about the example in python/examples/compose share. They run the commands of its page in the manual.
import re

CHECKOUT = "/root/checkout"
EXAMPLE = f"{CHECKOUT}/python/examples/compose"
NODES = ["n1", "n2", "n3"]
# As the public image, it runs HAProxy with the file at this path, and not as root.
HAPROXY_IMAGE = """
FROM python:3.15-slim
USER haproxy
STOPSIGNAL SIGUSR1
CMD ["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]
"""


def load_base_images(host):
    host.wait_for_unit("docker.service", timeout=120)
    path = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin"
    host.succeed(f"docker import --change '{path}' /root/base.tar python:3.15-slim")
    put(host, "/root/haproxy/Dockerfile", HAPROXY_IMAGE)
    said(host, "docker build --quiet --tag haproxy:3.0 /root/haproxy")


def block_of(host, heading):
    """Returns the commands of the first block under a heading of the page, and the lines of output that it shows."""
    section = host.succeed("cat /root/page.md").split(f"\n## {heading}\n")[1]
    language, text = re.search(r"(?ms)^```(\w+)\n(.*?)^```", section).groups()
    if language != "console":
        return text, []
    lines = text.splitlines()
    commands = [line[2:] for line in lines if line.startswith("$ ")]
    return "\n".join(commands), [line for line in lines if not line.startswith("$ ")]


def in_example(host, commands, directory=EXAMPLE):
    """Runs commands, and returns their standard output. After a failure, the scenario's log has that of the containers."""
    code, output = host.execute(f"cd {directory}\n{commands}")
    if code:
        host.log(host.execute(f"cd {EXAMPLE}; docker compose logs --timestamps 2>&1")[1])
    t.assertEqual(code, 0, f"{commands}\n{output}")
    return output


def follow(host, heading, directory=EXAMPLE):
    commands, shown = block_of(host, heading)
    printed = in_example(host, commands, directory).splitlines()
    t.assertEqual([line for line in shown if line not in printed], [], printed)


def inside(name, command):
    return f"docker exec notes-{name}-1 {command}"


def engine_of(host, name):
    shown = host.succeed(inside(name, "litefs-py config show"))
    return re.search(r"(?m)^engine: (\w+)", shown)[1]


def times_applied(host, migration):
    """How often the present containers have applied a migration."""
    return in_example(host, "docker compose logs").count(f"Applying notes.{migration}... OK")


def store(host, texts, where="127.0.0.1"):
    """Each is sent until it is acknowledged."""
    for text in texts:
        post = f"curl -sf -m 30 --data text={text} http://{where}:8080/notes"
        t.assertEqual(host.wait_until_succeeds(post, timeout=60), "stored\n")
    return set(texts)


def catch_up(host, name):
    host.wait_until_succeeds(inside(name, "litefs-py barrier"), timeout=60)


def notes_on(host, name):
    """Returns what the server in this container shows, once it has caught up."""
    catch_up(host, name)
    address = host.succeed(f"docker port notes-{name}-1 8000").strip()
    return host.wait_until_succeeds(f"curl -sf -m 30 http://{address}/notes", timeout=60).split()


def make_primary(host, name):
    ask = f"curl -sf -m 10 http://$(docker port notes-{name}-1 8000)/health/primary"
    move = inside(name, f"litefs-py switchover --to {name}")
    host.wait_until_succeeds(f"{ask} || {{ {move}; false; }}", timeout=60)
