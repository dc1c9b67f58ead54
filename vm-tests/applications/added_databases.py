# machines: n1 n2
# engines: embedded
# A large database is converted while its service still writes it, and has every commit afterwards.

# It writes until it is stopped or on the mount, and lists its commits outside its directory. Its arguments are its name, its
# journal mode, and how it ends.
WRITER = """
import os, signal, sqlite3, sys, time
name, mode, ending = sys.argv[1:]
path = f"/var/lib/{name}/app.db"
database = sqlite3.connect(path, timeout=60, isolation_level=None)
database.executescript(f"pragma journal_mode = {mode}; pragma cache_size = 5; pragma wal_autocheckpoint = 50")
if database.execute("select count(*) from sqlite_master").fetchone()[0]:
    signal.pause()
database.executescript('''create table commits(n); create table ballast(x);
    with recursive n(i) as (values (1) union all select i + 1 from n where i < 2000)
    insert into ballast select randomblob(4000) from n''')
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
def commit(n):
    database.executescript(f'''begin; insert into commits values ({n});
        update ballast set x = randomblob(4000) where rowid = {n * 61 % 2000}; insert into ballast values ({n}); commit''')
    with open(f"/var/log/{name}.commits", "a") as commits:
        print(n, file=commits)
n = 0
while not stops:
    commit(n := n + 1)
    time.sleep(0.02)
# A child process could get the SIGTERM too, which systemd sends to the whole control group.
with open(f"/litefs/{name}/host{path}-pos") as position, open(f"/var/log/{name}.position", "w") as kept:
    kept.write(position.read())
commit(n + 1)
if ending == "shrinks":
    database.executescript("delete from ballast where rowid > 1000; vacuum; create index i on commits(n)")
    database.close()
elif ending == "dies_writing":
    database.executescript("begin; delete from commits; update ballast set x = zeroblob(4000) where rowid < 100")
os._exit(0)
"""
# Each has its journal mode, its ending, and whether the converted database gets the last commit, or is replaced.
CASES = {
    "closed": ("wal", "shrinks", True),
    "killed": ("wal", "dies", True),
    "journal": ("delete", "dies", True),
    "hot": ("delete", "dies_writing", False),
}


def transactions(path):
    """Only a converted database has a position."""
    return int(n1.succeed(f"grep / {path}").split("/")[0], 16)


set_up(n1, n2)
serve(n2)
for name, (mode, ending, is_kept) in CASES.items():
    with subtest(f"{name}: the journal mode is {mode}, and the service {ending}"):
        command = f"python3 /usr/local/share/writer.py {name} {mode} {ending}"
        unit = f"[Service]\nStateDirectory={name}\nExecStart={command}\n"
        for node in (n1, n2):
            put(node, "/usr/local/share/writer.py", WRITER)
            put(node, f"/etc/systemd/system/{name}.service", unit)
        n1.succeed(f"systemctl start {name}")
        n1.wait_until_succeeds(f"test -s /var/log/{name}.commits", timeout=60)
        said(n1, f"litefs-py app add {name} --unit {name} --lease 20s --prefer n1 --yes")
        at_the_stop = transactions(f"/var/log/{name}.position")
        database = f"{name}/host/var/lib/{name}/app.db"
        commits = n1.succeed(f"cat /var/log/{name}.commits").split()
        for node in (n1, n2):
            node.succeed("litefs-py barrier")
            t.assertEqual(sql(node, "pragma integrity_check", database), "ok")
            t.assertEqual(sql(node, "select n from commits order by n", database).split(), commits)
        t.assertEqual(transactions(f"/litefs/{database}-pos") > at_the_stop, is_kept)
