"""The signals, in a process on one node while another node writes."""

from contextlib import closing

RECEIVERS = """
import queue
from django.core.signals import request_started
from django.db import connection
from litefs_django.signals import cluster_changed, database_changed

said = queue.Queue()

def fails(**_):
    raise ValueError("the next receiver is still called")

def counts(alias, position, said=said, connection=connection, **_):
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM seen")
        said.put(f"{alias} has {cursor.fetchone()[0]}")

def leads(event, said=said, **_):
    if event.type == "leader":
        said.put(f"{event.data['leader']} leads")

database_changed.connect(fails)
database_changed.connect(counts)
cluster_changed.connect(leads)
request_started.send(None)
request_started.send(None)
for _ in range(3):
    print("said:", said.get(timeout=60), flush=True)
"""


def test_receivers_see_the_rows_of_another_node(migrated):
    writer, listener = migrated.cluster.leader(), migrated.cluster.followers()[0]

    def write(statement):
        with closing(writer.connect(migrated.database)) as connection, connection:
            connection.execute(statement)

    write("CREATE TABLE seen(x)")
    listener.client.barrier()
    with migrated.start(listener, "shell", "-c", RECEIVERS) as process:
        said = (line[6:].strip() for line in process.stdout if line.startswith("said: "))
        assert next(said) == "default has 0"
        write("INSERT INTO seen VALUES (1)")
        assert next(said) == "default has 1"
        writer.client.switchover(listener.name)
        assert next(said) == f"{listener.name} leads"
        assert process.wait(60) == 0
