//! The users and the groups of this machine, by their names and their numbers. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// systemd gives these to dynamic users, and changes the owners of their files itself.
const DYNAMIC_NUMBERS: RangeInclusive<u32> = 61_184..=65_519;
const NOBODY: u32 = 65_534;

/// The users or the groups of this machine (passwd(5), group(5)). Those of a directory service have the same numbers
/// everywhere, so they are not needed.
pub struct Accounts(Vec<Account>);

pub struct Account {
    pub name: String,
    pub number: u32,
    pub home: PathBuf,
}

impl Accounts {
    pub fn users() -> Self {
        Self::read("/etc/passwd")
    }

    pub fn groups() -> Self {
        Self::read("/etc/group")
    }

    fn read(file: &str) -> Self {
        let parse = |line: &str| {
            let fields: Vec<_> = line.split(':').collect();
            let home = fields.get(5).copied().unwrap_or_default().into();
            Some(Account {
                name: (*fields.first()?).to_owned(),
                number: fields.get(2)?.parse().ok()?,
                home,
            })
        };
        Self(
            String::from_utf8_lossy(&fs::read(file).unwrap_or_default())
                .lines()
                .filter_map(parse)
                .collect(),
        )
    }

    pub fn named(&self, name: &str) -> Option<&Account> {
        self.0.iter().find(|account| account.name == name)
    }

    /// Returns `None` for a number that means the same on every machine.
    pub fn numbered(&self, number: u32) -> Option<&Account> {
        let is_fixed = number == 0 || number == NOBODY || DYNAMIC_NUMBERS.contains(&number);
        self.0.iter().find(|account| account.number == number).filter(|_| !is_fixed)
    }

    pub fn names_of(&self, numbers: impl IntoIterator<Item = u32>) -> BTreeSet<String> {
        numbers.into_iter().filter_map(|number| Some(self.numbered(number)?.name.clone())).collect()
    }

    pub fn numbers_of(&self, names: &BTreeSet<String>) -> BTreeMap<String, u32> {
        names.iter().filter_map(|name| Some((name.clone(), self.named(name)?.number))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_that_differ_between_machines_have_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = "root:x:0:0::/root:/bin/sh\ngit:x:104:109::/var/lib/git:/bin/sh\ndamaged\n\
                     dynamic:x:61200:61200::/:/bin/false\nnobody:x:65534:65534::/:/bin/false\n";
        fs::write(&file, lines).unwrap();
        let users = Accounts::read(file.path().to_str().unwrap());
        assert_eq!(users.named("git").unwrap().home, PathBuf::from("/var/lib/git"));
        assert_eq!(users.names_of([0, 104, 105, 61_200, 65_534]), ["git".to_owned()].into());
        let names = ["git", "damaged"].map(str::to_owned).into();
        assert_eq!(users.numbers_of(&names), [("git".to_owned(), 104)].into());
    }
}
