"""ChromaDB has a SQLite database, and an index in files that it keeps open. It removes the vectors from the database
when it has written them to the index."""

import os
import random

from failover import program

COLLECTIONS = "/api/v2/tenants/default_tenant/databases/default_database/collections"
# ChromaDB writes its index after every 1,000 vectors. So most are only in the index, and the last only in the database.
BATCHES, BATCH, DIMENSIONS = 25, 100, 16


def start(site):
    environment = {"HOME": str(site.local), "PATH": os.environ["PATH"]}
    environment["ANONYMIZED_TELEMETRY"] = "False"
    options = ["--path", site.directory, "--host", "127.0.0.1", "--port", site.port]
    site.start(program("chroma"), "run", *options, ready="/api/v2/heartbeat", env=environment)


def batch(number):
    """The vectors are given, so that no model is needed. Small integers survive any rounding."""
    rng, ids = random.Random(number), [f"{number}-{n}" for n in range(BATCH)]
    vectors = [[rng.randrange(1000) for _ in range(DIMENSIONS)] for _ in ids]
    return {"ids": ids, "embeddings": vectors, "documents": [f"text {id}" for id in ids]}


def records(columns):
    values = zip(columns["embeddings"], columns["documents"], strict=True)
    return dict(zip(columns["ids"], values, strict=True))


def check(site, collection, batches):
    assert site.ask(f"{collection}/count") == batches * BATCH
    for added in map(batch, range(batches)):
        asked = {"ids": added["ids"], "include": ["embeddings", "documents"]}
        assert records(site.ask(f"{collection}/get", asked)) == records(added)
        asked = {"query_embeddings": added["embeddings"][:1], "n_results": 1}
        assert site.ask(f"{collection}/query", asked)["ids"] == [added["ids"][:1]]


def test_chromadb_fails_over_to_another_node(site):
    """written-back, database-is-a-file: every vector that was added 5 s before the loss can be read and searched."""
    start(site)
    # The search is approximate. With this breadth it looks at all vectors.
    settings = {"name": "notes", "configuration": {"hnsw": {"ef_search": 2 * BATCHES * BATCH}}}
    collection = f"{COLLECTIONS}/{site.ask(COLLECTIONS, settings)['id']}"
    for number in range(BATCHES):
        site.ask(f"{collection}/add", batch(number))
    check(site, collection, BATCHES)

    site.lose_machine()
    start(site)
    check(site, collection, BATCHES)
    for number in range(BATCHES, 2 * BATCHES):
        site.ask(f"{collection}/add", batch(number))
    check(site, collection, 2 * BATCHES)
