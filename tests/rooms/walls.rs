//! Checks which rooms use which crates, that only a few files have `unsafe`, and that pure rooms do no I/O.

use std::collections::BTreeSet;

use crate::source::rooms;

/// The rooms that may use each of these crates. Crates that are not listed may be used anywhere.
const CRATES: [(&str, &[&str]); 12] = [
    ("ring", &["blocks", "backup"]),
    ("ureq", &["backup", "events", "mesh"]),
    ("openraft", &["raft"]),
    ("rusqlite", &["store", "files"]),
    ("memmap2", &["store"]),
    ("lz4_flex", &["ltx"]),
    ("rustls", &["mesh"]),
    ("tokio_rustls", &["mesh"]),
    ("rcgen", &["mesh"]),
    ("axum", &["api"]),
    ("clap", &["cli"]),
    ("serde_saphyr", &["core"]),
];

#[test]
fn crates_stay_in_their_rooms() {
    let mut wrong = Vec::new();
    for room in rooms() {
        for named in &room.named {
            let Some((name, may)) = CRATES.iter().find(|(name, _)| named.is_in(name)) else {
                continue;
            };
            if !may.contains(&room.name.as_str()) {
                wrong.push(format!("{}: only {} may name {name}", named.place(), may.join(", ")));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

/// The kernel's ioctl(2), packet sockets and `TCP_INFO`, the functions that SQLite calls, and the mapping that other
/// processes write into.
const UNSAFE: [&str; 6] = [
    "src/fuse/device.rs",
    "src/guard/address/announce.rs",
    "src/mesh/framing/send_window.rs",
    "src/store/checkpoint/vfs.rs",
    "src/store/files/shm.rs",
    "src/store/own/vfs.rs",
];

#[test]
fn only_the_listed_files_have_unsafe_code() {
    let found: BTreeSet<String> = rooms()
        .iter()
        .flat_map(|room| &room.named)
        .filter(|named| named.path == ["unsafe"])
        .map(|named| named.file.display().to_string())
        .collect();
    assert_eq!(found, UNSAFE.map(str::to_owned).into());
}

/// Pure code uses no I/O, no clock and no tokio, so that a test can drive a million steps in a second.
const PURE: [&str; 6] =
    ["src/capture", "src/cluster", "src/commit/gate", "src/locks", "src/ltx", "src/sqlite"];

/// What pure code must not use, as it is written after `use` and in code.
const IMPURE: [&str; 15] = [
    "tokio",
    "futures",
    "rand",
    "libc",
    "rustix",
    "std::env",
    "std::fs",
    "std::net",
    "std::process",
    "std::thread",
    "std::time::Instant",
    "std::time::SystemTime",
    "Instant",
    "SystemTime",
    "File",
];

#[test]
fn pure_rooms_are_pure() {
    let mut wrong = Vec::new();
    for room in rooms() {
        for named in &room.named {
            let Some(what) = IMPURE.iter().find(|what| named.is_in(what)) else { continue };
            if let Some(pure) = PURE.iter().find(|pure| named.file.starts_with(pure)) {
                wrong.push(format!("{}: {pure} is pure: no {what}", named.place()));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

/// `core` does no I/O either. Only `clock.rs` reads the system's clock.
#[test]
fn core_does_no_io() {
    let mut wrong = Vec::new();
    for room in rooms().into_iter().filter(|room| room.name == "core") {
        for named in &room.named {
            let clock = named.is_in("Instant") || named.is_in("SystemTime");
            let io = ["tokio", "std::fs", "std::process", "std::thread", "std::net::TcpStream"]
                .iter()
                .any(|what| named.is_in(what));
            if io || (clock && !named.file.ends_with("clock.rs")) {
                wrong.push(named.place());
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}
