"""`litefs-py import` of a LiteFS data directory. Each database is verified against its last LTX file.

The tests create such directories in LiteFS's layout. tests/fixtures/litefs-data is one from a real LiteFS.
"""

import json
import sqlite3
from pathlib import Path

import pytest
from test_import import CANNOT_CREATE, DATA, FILL, NO_INPUT, refused, spooled

from harness import ROOT
from harness.exit_codes import USAGE
from harness.sqlite_client import ltx_checksum

REAL = ROOT / "tests" / "fixtures" / "litefs-data"


def ltx(path, last, checksum, pages):
    """Builds the header and the trailer of an LTX file of version 1. The import does not read its pages."""
    head = b"LTX1" + (1).to_bytes(4, "big") + (4096).to_bytes(4, "big") + pages.to_bytes(4, "big")
    head += last.to_bytes(8, "big") * 2
    path.mkdir(parents=True, exist_ok=True)
    file = path / f"{last:016x}-{last:016x}.ltx"
    file.write_bytes(head.ljust(100, b"\0") + b"pages" + checksum.to_bytes(8, "big") + bytes(8))
    return file


def lay_out(directory, name, wal=True, rows=1):
    """Creates a database in LiteFS's layout: `database`, a `wal` with the frames since the last checkpoint, and two
    LTX files."""
    place = directory / "dbs" / name
    place.mkdir(parents=True)
    made = directory / "made.db"
    connection = sqlite3.connect(made, isolation_level=None)
    connection.execute(f"PRAGMA journal_mode={'wal' if wal else 'delete'}")
    connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, b)")
    for _ in range(rows):
        connection.execute(FILL)
    if wal:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        connection.execute("INSERT INTO t VALUES (5000, 'in the wal')")
    image = connection.serialize()
    for suffix, file in (("", "database"), ("-wal", "wal")):
        part = Path(f"{made}{suffix}")
        if part.exists():
            (place / file).write_bytes(part.read_bytes())
    connection.close()
    for part in directory.glob("made.db*"):
        part.unlink()
    ltx(place / "ltx", 3, 1 << 63, len(image) // 4096)
    ltx(place / "ltx", 12, ltx_checksum(image), len(image) // 4096)
    return place


def bring(cluster, directory, *more, check=True):
    where = ("--dir", cluster.directory, "--node", cluster.leader().name)
    return cluster.command("import", directory, *more, *where, check=check)


def test_all_databases_of_litefs_are_imported(cluster, db, tmp_path):
    names = [f"{kind}-{db}" for kind in ("wal", "delete")]
    for name in names:
        lay_out(tmp_path, name, wal=name.startswith("wal"))
    # One that was begun and never committed to, and one that was deleted.
    (tmp_path / "dbs" / f"empty-{db}" / "ltx").mkdir(parents=True)
    ltx(tmp_path / "dbs" / f"deleted-{db}" / "ltx", 5, 1 << 63, 0)
    told = json.loads(bring(cluster, tmp_path, "--json").stdout)
    assert [one["database"] for one in told] == sorted(names)
    for name in names:
        cluster.same(name)
        rows = 61 if name.startswith("wal") else 60
        assert cluster.followers()[0].sql(name, "SELECT count(*) FROM t") == [[rows]]
    # A second import reports each database as existing.
    done = bring(cluster, tmp_path, check=False)
    assert done.returncode == CANNOT_CREATE
    assert all(name in done.stderr for name in names)


def test_one_database_of_litefs_is_imported(cluster, db, tmp_path):
    for name in (db, f"other-{db}"):
        lay_out(tmp_path, name)
    bring(cluster, tmp_path, "--database", db)
    cluster.same(db)
    assert cluster.leader().position(f"other-{db}") is None
    refused(bring(cluster, tmp_path, "--database", "no.db", check=False), NO_INPUT, "no such")
    refused(bring(cluster, tmp_path, "x.db", check=False), USAGE, "--database")
    refused(bring(cluster, tmp_path / "nowhere", check=False), USAGE, "FILE NAME")
    (tmp_path / "dbs" / "file").mkdir()
    refused(
        bring(cluster, tmp_path / "dbs" / "file", check=False),
        DATA,
        "not a data directory of LiteFS",
    )


@pytest.mark.parametrize("damage", ["database", "wal gone", "no ltx", "journal", "name"])
def test_a_mismatch_with_the_ltx_file_stops_the_whole_import(cluster, db, tmp_path, damage):
    """Not even the valid database is imported."""
    lay_out(tmp_path, f"a-{db}")
    place = lay_out(tmp_path, db, wal=damage != "journal")
    word, code = "start LiteFS with this data directory", DATA
    match damage:
        case "database":
            content = bytearray((place / "database").read_bytes())
            content[len(content) // 2] ^= 1
            (place / "database").write_bytes(content)
        case "wal gone":
            (place / "wal").unlink()
        case "no ltx":
            for file in (place / "ltx").iterdir():
                file.unlink()
            word = "no LTX file"
        case "journal":
            (place / "journal").write_bytes(b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7" + bytes(600))
            word, code = "not ended", 75
        case "name":
            (file,) = (file for file in (place / "ltx").iterdir() if "c.ltx" in file.name)
            file.rename(file.with_name(f"{13:016x}-{13:016x}.ltx"))
            word = "other transactions"
    refused(bring(cluster, tmp_path, check=False), code, word)
    for name in (db, f"a-{db}"):
        assert cluster.leader().position(name) is None
    assert not spooled(cluster.leader())


@pytest.mark.skipif(not REAL.exists(), reason="no data directory of a real LiteFS was recorded")
def test_the_directory_of_a_real_litefs_is_imported(cluster):
    """Left by LiteFS 0.5.14 after a SIGKILL: one database with a rollback journal, one in WAL mode whose
    transactions are in its WAL."""
    told = json.loads(bring(cluster, REAL, "--json").stdout)
    assert [one["database"] for one in told] == ["litefs-delete.db", "litefs-wal.db"]
    for one in told:
        cluster.same(one["database"])
        assert cluster.leader().sql(one["database"], "SELECT count(*) FROM t") == [[40]]
