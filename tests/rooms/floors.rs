//! Checks that the files of a room form levels (*floors*). A file imports only files below it, so there is no import
//! cycle. A subdirectory counts as one file of its room, and has floors of its own.
//!
//! `cargo test --test rooms floors -- --nocapture` prints a table of all rooms.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Module, Room, rooms};

/// The most floors that a directory may have.
const FLOORS_MAX: usize = 8;

/// The imports between the files of a room, as indexes into [`Room::modules`].
struct Arrows(Vec<BTreeSet<usize>>);

impl Arrows {
    fn of(room: &Room) -> Self {
        let places: BTreeMap<&[String], usize> =
            room.modules.iter().enumerate().map(|(at, module)| (&*module.path, at)).collect();
        let known = |module: &Module, at: usize| {
            // `pub(super)` and `pub(in crate::…)` name an enclosing module, but import nothing from it.
            let named = module.named.iter().filter(|path| !module.path.starts_with(path));
            let ends = named.filter_map(|path| end(&room.modules, &places, path, 0));
            ends.filter(|end| *end != at).collect()
        };
        Self(room.modules.iter().enumerate().map(|(at, module)| known(module, at)).collect())
    }

    /// The imports between the direct children of a directory. Each subdirectory counts as one child.
    fn in_folder(&self, room: &Room, folder: &[String]) -> (Self, Vec<String>) {
        let name = |at: usize| {
            let path = &room.modules[at].path;
            path.starts_with(folder).then(|| path.get(folder.len()).cloned()).flatten()
        };
        let names: BTreeSet<String> = (0..self.0.len()).filter_map(name).collect();
        let names: Vec<String> = names.into_iter().collect();
        let mut arrows = vec![BTreeSet::new(); names.len()];
        for (from, known) in self.0.iter().enumerate() {
            for to in known {
                let ends = name(from).zip(name(*to)).filter(|(from, to)| from != to);
                if let Some((from, to)) = ends {
                    let place = |name| names.iter().position(|other| *other == name);
                    arrows[place(from).unwrap()].extend(place(to));
                }
            }
        }
        (Self(arrows), names)
    }

    /// All files that a file imports, directly or indirectly.
    fn reach(&self, from: usize) -> BTreeSet<usize> {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(at) = next.pop() {
            next.extend(self.0[at].iter().filter(|other| seen.insert(**other)));
        }
        seen
    }

    fn in_circles(&self) -> BTreeSet<usize> {
        (0..self.0.len()).filter(|at| self.reach(*at).contains(at)).collect()
    }

    /// The longest chain of imports.
    fn longest_way(&self) -> Vec<usize> {
        let reach: Vec<_> = (0..self.0.len()).map(|at| self.reach(at)).collect();
        let mut ways: Vec<Vec<usize>> = (0..self.0.len()).map(|at| vec![at]).collect();
        for _ in 0..self.0.len() {
            for (at, known) in self.0.iter().enumerate() {
                // Imports that are part of a cycle are skipped.
                let below = known.iter().filter(|other| !reach[**other].contains(&at));
                let longest = below.map(|other| &ways[*other]).max_by_key(|way| way.len());
                if let Some(way) = longest.filter(|way| way.len() >= ways[at].len()) {
                    ways[at] = [&[at], way.as_slice()].concat();
                }
            }
        }
        ways.into_iter().max_by_key(Vec::len).unwrap_or_default()
    }
}

/// The file that defines the item of an absolute path. Re-exports are followed.
fn end(
    modules: &[Module],
    places: &BTreeMap<&[String], usize>,
    path: &[String],
    detours: usize,
) -> Option<usize> {
    let (length, at) = (1..=path.len())
        .rev()
        .find_map(|length| places.get(&path[..length]).map(|at| (length, *at)))?;
    let Some(name) = path.get(length) else { return Some(at) };
    if modules[at].defines.contains(name) || detours > 4 {
        return Some(at);
    }
    let mut handed_on = modules[at].exported.iter().chain(&modules[at].named);
    let imported = handed_on.find(|other| other.last() == Some(name) && *other != path);
    imported.and_then(|other| end(modules, places, other, detours + 1)).or(Some(at))
}

#[test]
fn floors() {
    let mut wrong = Vec::new();
    println!(
        "{:10}{:>7}{:>8}{:>8}{:>8}{:>8}",
        "room", "files", "lines", "arrows", "floors", "circles"
    );
    for room in rooms() {
        let arrows = Arrows::of(&room);
        let circles = arrows.in_circles();
        let lines: usize = room.modules.iter().map(|module| module.lines).sum();
        let count: usize = arrows.0.iter().map(BTreeSet::len).sum();
        println!(
            "{:10}{:>7}{lines:>8}{count:>8}{:>8}{:>8}",
            room.name,
            room.modules.len(),
            arrows.in_folder(&room, &room.modules[0].path).0.longest_way().len(),
            circles.len()
        );
        for at in &circles {
            let known = arrows.0[*at].intersection(&circles);
            let known: Vec<_> = known.map(|other| room.modules[*other].path.join("::")).collect();
            let who = room.modules[*at].path.join("::");
            wrong.push(format!("{who} knows {}: a circle", known.join(", ")));
        }
        let folders = room.modules.iter().map(|module| &module.path);
        for folder in folders {
            let (inside, names) = arrows.in_folder(&room, folder);
            let (way, folder) = (inside.longest_way(), folder.join("::"));
            let named = |places: &[usize]| {
                places.iter().map(|at| names[*at].as_str()).collect::<Vec<_>>().join(" > ")
            };
            if way.len() > FLOORS_MAX {
                wrong.push(format!("{folder} has {} floors: {}", way.len(), named(&way)));
            }
            let circle: Vec<_> = inside.in_circles().into_iter().collect();
            if !circle.is_empty() {
                wrong.push(format!("{folder}: a circle of {}", named(&circle)));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}
