//! Reads the rooms in `src`: their files, and the paths and comments in them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::tokens::{Placed, Token, tokens, without_tests};

/// A path in code, such as `std::fs::File`, from the root as far as it can be told.
#[derive(Debug, Clone)]
pub struct Named {
    pub file: PathBuf,
    pub line: usize,
    pub path: Vec<String>,
}

impl Named {
    /// The room of the path, such as `store` for `crate::store::…`.
    pub fn room(&self) -> Option<&str> {
        match self.path.as_slice() {
            [root, room, ..] if root == "crate" => Some(room),
            _ => None,
        }
    }

    /// Whether it is this path, or something in it; `Instant::now` also by `std::time::Instant`.
    pub fn is_in(&self, path: &str) -> bool {
        let wanted: Vec<&str> = path.split("::").collect();
        self.path.windows(wanted.len()).next().is_some_and(|start| start == wanted)
    }

    pub fn place(&self) -> String {
        format!("{}:{}: {}", self.file.display(), self.line, self.path.join("::"))
    }
}

/// One file of a room.
#[derive(Debug)]
pub struct Module {
    /// The path from the crate's root, without `crate`.
    pub path: Vec<String>,
    pub lines: usize,
    /// The paths into this crate that its code uses, from the root and without `crate`.
    pub named: Vec<Vec<String>>,
    /// The paths that it only re-exports (`pub use`).
    pub exported: Vec<Vec<String>>,
    /// The names of its own items.
    pub defines: BTreeSet<String>,
}

#[derive(Debug, Clone)]
pub struct Comment {
    pub text: String,
    pub doc: bool,
}

/// A room's code without its tests, and the text of those tests.
#[derive(Debug, Default)]
pub struct Room {
    pub name: String,
    pub modules: Vec<Module>,
    pub named: Vec<Named>,
    pub comments: Vec<Comment>,
    /// Everything that stands in tests, as text.
    pub tests: String,
}

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Every room of `src`, read from its `mod.rs` on.
pub fn rooms() -> Vec<Room> {
    let src = root().join("src");
    let mut rooms: Vec<Room> = fs::read_dir(&src)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .map(|path| {
            let mut room = Room {
                name: path.file_name().unwrap().to_string_lossy().into_owned(),
                ..Room::default()
            };
            let name = room.name.clone();
            read_module(&path.join("mod.rs"), &path, &[name], &mut room);
            room
        })
        .collect();
    assert!(!rooms.is_empty(), "no room in {}", src.display());
    rooms.sort_by(|a, b| a.name.cmp(&b.name));
    rooms
}

/// One file and the modules that it declares. `module`: its path from the crate's root.
fn read_module(file: &Path, folder: &Path, module: &[String], room: &mut Room) {
    let depth = module.len();
    let text =
        fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let (code, tests) = without_tests(tokens(&text));
    let shown = file.strip_prefix(root()).unwrap_or(file);
    let all = paths(&code);
    let children = declared(&code);
    let (own, exports) = without_exports(&code);
    let here = |code: &[Placed]| {
        let paths = paths(code);
        paths.iter().filter_map(|(_, path)| absolute(path, module, &children)).collect()
    };
    room.modules.push(Module {
        path: module.to_vec(),
        lines: text.lines().count(),
        named: here(&own),
        exported: here(&exports),
        defines: defined(&code),
    });
    room.named.extend(all.into_iter().map(|(line, path)| Named {
        file: shown.to_owned(),
        line,
        path: from_root(path, depth, &room.name),
    }));
    room.comments.extend(code.iter().filter_map(|placed| match &placed.token {
        Token::Comment { text, doc } => Some(Comment { text: text.clone(), doc: *doc }),
        _ => None,
    }));
    if let Some(first) = tests.first() {
        // From the first line of tests on: they stand at the end of files.
        room.tests.extend(text.lines().skip(first.line - 1).flat_map(|line| [line, "\n"]));
    }
    for module in declared(&tests) {
        for file in module_files(folder, &module) {
            read_tests(&file, room);
        }
    }
    for child in children {
        if let Some(file) = module_files(folder, &child).first() {
            let path = [module, std::slice::from_ref(&child)].concat();
            read_module(file, &folder.join(&child), &path, room);
        }
    }
}

/// A path in code of `module`, from the crate's root. None: another crate's, or a name without a path.
fn absolute(path: &[String], module: &[String], children: &[String]) -> Option<Vec<String>> {
    let first = path.first()?;
    let up = path.iter().take_while(|word| *word == "super").count();
    let (start, rest) = match first.as_str() {
        "crate" => (&module[..0], &path[1..]),
        "self" => (module, &path[1..]),
        "super" => (&module[..module.len().checked_sub(up)?], &path[up..]),
        _ if path.len() > 1 && children.contains(first) => (module, path),
        _ => return None,
    };
    Some([start, rest].concat())
}

/// Splits the code into everything else and the `pub use …;` items.
fn without_exports(code: &[Placed]) -> (Vec<Placed>, Vec<Placed>) {
    let (mut own, mut exports) = (Vec::new(), Vec::new());
    let word = |at: usize, wanted: &str| matches!(code.get(at).map(|placed| &placed.token), Some(Token::Word(word)) if word == wanted);
    let mut at = 0;
    while at < code.len() {
        // `pub use`, or `pub(super) use`.
        if word(at, "pub") && (word(at + 1, "use") || word(at + 4, "use")) {
            while at < code.len() && code[at].token != Token::Sign(';') {
                exports.push(code[at].clone());
                at += 1;
            }
        } else {
            own.push(code[at].clone());
            at += 1;
        }
    }
    (own, exports)
}

/// The names of the items that a file has, its functions' own among them.
fn defined(code: &[Placed]) -> BTreeSet<String> {
    const KINDS: [&str; 8] = ["fn", "struct", "enum", "const", "static", "trait", "type", "union"];
    let code: Vec<&Token> = code.iter().map(|placed| &placed.token).collect();
    let items = code.windows(2).filter_map(|two| match two {
        [Token::Word(kind), Token::Word(name)] if KINDS.contains(&kind.as_str()) => Some(name),
        _ => None,
    });
    items.cloned().collect()
}

fn read_tests(file: &Path, room: &mut Room) {
    room.tests += &fs::read_to_string(file).unwrap_or_default();
    let inside = match file.file_name() {
        Some(name) if name == "mod.rs" => file.parent().map(Path::to_owned),
        _ => Some(file.with_extension("")),
    };
    for file in inside.into_iter().flat_map(|folder| files_below(&folder, "rs")) {
        if !file.ends_with("mod.rs") {
            room.tests += &fs::read_to_string(file).unwrap_or_default();
        }
    }
}

/// `X.rs` or `X/mod.rs`.
fn module_files(folder: &Path, module: &str) -> Vec<PathBuf> {
    [folder.join(format!("{module}.rs")), folder.join(module).join("mod.rs")]
        .into_iter()
        .filter(|file| file.is_file())
        .collect()
}

/// All files below a folder with this extension.
pub fn files_below(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_below(&path, extension));
        } else if path.extension().is_some_and(|is| is == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// `mod X;`
fn declared(code: &[Placed]) -> Vec<String> {
    let code: Vec<&Token> = code.iter().map(|placed| &placed.token).collect();
    code.windows(3)
        .filter_map(|three| match three {
            [Token::Word(word), Token::Word(name), Token::Sign(';')] if word == "mod" => {
                Some(name.clone())
            }
            _ => None,
        })
        .collect()
}

/// Every path in the code, with its line. Groups (`a::{b, c::d}`) are expanded.
fn paths(code: &[Placed]) -> Vec<(usize, Vec<String>)> {
    let code: Vec<&Placed> =
        code.iter().filter(|placed| !matches!(placed.token, Token::Comment { .. })).collect();
    let mut found = Vec::new();
    let mut at = 0;
    while at < code.len() {
        at = match code[at].token {
            Token::Word(_) => tree(&code, at, &[], &mut found),
            _ => at + 1,
        };
    }
    found
}

/// A path from the word at `at` on. Returns where the next token is.
fn tree(
    code: &[&Placed],
    mut at: usize,
    before: &[String],
    found: &mut Vec<(usize, Vec<String>)>,
) -> usize {
    let mut path = before.to_vec();
    let line = code[at].line;
    while let Some(Token::Word(word)) = code.get(at).map(|placed| &placed.token) {
        path.push(word.clone());
        at += 1;
        if code.get(at).map(|placed| &placed.token) != Some(&Token::Colons) {
            break;
        }
        at += 1;
    }
    let after_colons = at > 0 && code[at - 1].token == Token::Colons;
    let group = code.get(at).map(|placed| &placed.token) == Some(&Token::Sign('{'));
    if !(after_colons && group) {
        found.push((line, path));
        return at;
    }
    at += 1;
    while let Some(placed) = code.get(at) {
        match &placed.token {
            Token::Sign('}') => return at + 1,
            Token::Word(_) => at = tree(code, at, &path, found),
            _ => at += 1,
        }
    }
    at
}

/// Replaces what leads to the crate's root by `crate`, and `self` and `super` inside the room by
/// `crate::ROOM`.
fn from_root(path: Vec<String>, depth: usize, room: &str) -> Vec<String> {
    let up = path.iter().take_while(|word| *word == "super").count();
    if up == 0 {
        return path;
    }
    let mut whole = vec!["crate".to_owned()];
    if up < depth {
        whole.push(room.to_owned());
    }
    whole.extend(path.into_iter().skip(up));
    whole
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        let (code, _) = without_tests(tokens(text));
        paths(&code).into_iter().map(|(_, path)| path.join("::")).collect()
    }

    #[test]
    fn import_groups_are_expanded() {
        let paths = found("use crate::{core::{Txid, ids}, store}; use std::{fs, io::Read as _};");
        for wanted in
            ["crate::core::Txid", "crate::core::ids", "crate::store", "std::fs", "std::io::Read"]
        {
            assert!(paths.iter().any(|path| path == wanted), "{wanted} in {paths:?}");
        }
    }

    #[test]
    fn paths_in_code_are_seen() {
        let paths =
            found("let a: crate::raft::Log = Instant::now(); /* crate::no */ \"crate::no\"");
        assert!(paths.contains(&"crate::raft::Log".to_owned()), "{paths:?}");
        assert!(paths.contains(&"Instant::now".to_owned()), "{paths:?}");
        assert!(!paths.iter().any(|path| path.contains("no") && path.starts_with("crate")));
    }

    #[test]
    fn super_leads_out_of_a_room() {
        let path = |text: &str| text.split("::").map(str::to_owned).collect::<Vec<_>>();
        let root = |text: &str, depth| from_root(path(text), depth, "ltx").join("::");
        assert_eq!(root("super::core::Txid", 1), "crate::core::Txid");
        assert_eq!(root("super::header", 2), "crate::ltx::header");
        assert_eq!(root("super::super::core", 2), "crate::core");
        assert_eq!(root("core::fmt", 2), "core::fmt");
    }
}
