# machines: n1 n2 n3
# engines: embedded
# wants: docker
# For `make bench`: how long a service with 20,000 files and 1 GB is down while it is added. It writes all the time.
UNIT = """
[Service]
StateDirectory=counter
ExecStart=python3 /usr/local/share/counter.py /var/lib/counter
"""
# Most files are small, and most bytes are in photos.
FILL = """
import os
for number in range(20_000):
    directory = f"/var/lib/counter/{number % 200}"
    os.makedirs(directory, exist_ok=True)
    with open(f"{directory}/{number}", "wb") as file:
        file.write(os.urandom(2_302_000 if number % 50 == 0 else 4_040))
"""
CLIENT = """
import time, urllib.request
while True:
    try:
        urllib.request.urlopen("http://n1:8080", timeout=60).read()
        print(time.monotonic(), flush=True)
    except OSError:
        pass
    time.sleep(0.05)
"""


def downtime_of(work):
    """The longest time between two answers."""
    n2.succeed(
        "systemd-run --unit=client -p StandardOutput=truncate:/root/times python3 /root/client.py 2>&1"
    )
    n2.wait_until_succeeds("test -s /root/times", timeout=60)
    work()
    answers = int(n2.succeed("wc -l < /root/times"))
    n2.wait_until_succeeds(f"test $(wc -l < /root/times) -gt {answers + 1}", timeout=60)
    times = [
        float(it)
        for it in n2.succeed("systemctl stop client; cat /root/times; rm /root/times").split()
    ]
    return max(later - earlier for earlier, later in zip(times, times[1:], strict=False))


def add():
    command = "litefs-py app add counter --unit counter --lease 20s --yes"
    n1.succeed(f"systemd-run --unit=add --remain-after-exit {command} 2>&1")
    retry(lambda _: n1.get_unit_property("add", "SubState") != "running", 3000)
    said(n1, "journalctl --unit add --output cat")
    t.assertEqual(n1.get_unit_property("add", "Result"), "success")


set_up(n1, n2, n3)
for node in machines:
    put(node, "/etc/systemd/system/counter.service", UNIT)
put(n1, "/root/fill.py", FILL)
put(n2, "/root/client.py", CLIENT)
n1.succeed("python3 /root/fill.py", "systemctl start counter")
serve(n2, n3)
own = downtime_of(lambda: n1.succeed("systemctl restart counter"))
began = time.monotonic()
added = downtime_of(add)
figures = {"restart": own, "downtime": added, "command": time.monotonic() - began}
n1.log(f"figures: {json.dumps(figures)}")
t.assertEqual(n3.succeed("find /litefs/counter/host -mindepth 5 -type f | wc -l").strip(), "20000")
