//! The table of rooms in docs/architecture.md, as code. A room depends only on rooms below it.

use crate::source::rooms;

/// The rooms that each room may depend on. Every room may also depend on `core`.
const ROOMS: [(&str, &[&str]); 24] = [
    ("core", &[]),
    ("durable", &[]),
    ("ltx", &[]),
    ("sqlite", &[]),
    ("locks", &[]),
    ("fuse", &[]),
    ("capture", &["sqlite"]),
    ("cluster", &[]),
    ("mesh", &["durable"]),
    ("store", &["sqlite", "ltx", "durable"]),
    ("raft", &["store", "mesh", "cluster"]),
    ("commit", &["raft", "store", "cluster", "capture", "locks"]),
    ("blocks", &["raft", "store", "mesh"]),
    ("files", &["commit", "blocks", "store", "locks"]),
    ("backup", &["blocks", "store", "ltx", "mesh"]),
    ("restore", &["backup", "files", "blocks", "store"]),
    ("events", &["cluster", "store", "mesh"]),
    ("litefs", &["raft", "mesh", "cluster"]),
    ("mount", &["fuse", "files", "commit", "store"]),
    ("api", &[]),
    ("members", &["files", "blocks", "commit", "raft", "store", "mesh", "cluster"]),
    (
        "node",
        &[
            "members", "api", "mount", "files", "litefs", "backup", "events", "commit", "raft",
            "store", "mesh", "cluster", "blocks",
        ],
    ),
    ("guard", &["mesh"]),
    ("cli", &["node", "guard", "api", "restore", "backup", "files", "blocks"]),
];

/// Further dependencies, each with its reason. The test fails if one of them is no longer used.
const EXCEPTIONS: [(&str, &str, &str); 9] = [
    ("commit", "sqlite", "lock bytes and frame offsets go by the names of the format"),
    ("raft", "ltx", "a database goes page by page, each with its checksum, packed as in LTX"),
    ("commit", "ltx", "it encodes the transaction that it proposes"),
    (
        "cli",
        "mesh",
        "`dev` makes the cluster's CA and the nodes' certificates; `doctor` reads when they end",
    ),
    ("cli", "store", "`import` reads a database and its WAL as SQLite would"),
    (
        "cli",
        "litefs",
        "`import` reads LiteFS's data folder; `config import-litefs` reads a `litefs.yml`",
    ),
    (
        "litefs",
        "store",
        "it reads the databases in LiteFS's data folder, and sets diverged ones aside",
    ),
    ("litefs", "ltx", "LiteFS's data folder has an LTX file for each transaction"),
    (
        "litefs",
        "sqlite",
        "it reads the headers of databases and WAL frames in LiteFS's data folder",
    ),
];

#[test]
fn a_room_imports_only_the_rooms_that_it_may() {
    let mut wrong = Vec::new();
    let mut used = Vec::new();
    let rooms = rooms();
    for room in &rooms {
        let Some((_, may)) = ROOMS.iter().find(|(name, _)| *name == room.name) else {
            wrong.push(format!("src/{}: a room that the table does not have", room.name));
            continue;
        };
        for named in &room.named {
            let Some(other) = named.room() else { continue };
            // This is not a room, but a macro or a test helper at the root of the crate.
            if !rooms.iter().any(|room| room.name == other) {
                continue;
            }
            let listed = EXCEPTIONS.iter().any(|(from, to, _)| *from == room.name && *to == other);
            if listed {
                used.push((room.name.clone(), other.to_owned()));
            }
            if !(other == room.name || other == "core" || may.contains(&other) || listed) {
                wrong.push(format!("{}: {} may not import {other}", named.place(), room.name));
            }
        }
    }
    for (from, to, _) in EXCEPTIONS {
        let there = rooms.iter().any(|room| room.name == from);
        if there && !used.iter().any(|(a, b)| a == from && b == to) {
            wrong.push(format!("{from} no longer imports {to}: remove the exception"));
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

/// The table has no cycle: each room is listed after the rooms that it depends on.
#[test]
fn the_table_of_rooms_has_no_cycle() {
    let order: Vec<&str> = ROOMS.iter().map(|(name, _)| *name).collect();
    let place = |name: &str| order.iter().position(|other| *other == name).unwrap();
    for (name, may) in ROOMS {
        for other in may {
            assert!(place(other) < place(name), "{name} stands before {other}");
        }
    }
}
