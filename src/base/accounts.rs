//! Translates between the names and the numbers of this machine's users and groups. All calls block.
//!
//! A service's account can have another number on each machine of a cluster, so the description of an application
//! refers to it by name. The accounts are read from the system's own files, because a static program has no NSS
//! modules. So the name of an account that only a directory service such as LDAP knows is not found. Such an account
//! has the same number on all machines, and the user configures that number instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

const USERS_FILE: &str = "/etc/passwd";
const GROUPS_FILE: &str = "/etc/group";

/// The numbers that systemd gives to services with `DynamicUser=`. It changes the owners of their files itself.
const DYNAMIC_NUMBERS: RangeInclusive<u32> = 61_184..=65_519;
const NOBODY: u32 = 65_534;

/// The first number of a person's account (`login.defs(5)`).
pub const FIRST_HUMAN_UID: u32 = 1000;

/// A package makes an account with one of these numbers for its own service. The lower ones, such as that of `www-data`, are
/// on every machine, and unrelated services share them (Debian Policy, 9.2.2).
pub const PACKAGE_ACCOUNT_NUMBERS: std::ops::Range<u32> = 100..FIRST_HUMAN_UID;

/// The users or the groups of this machine (passwd(5), group(5)).
pub struct Accounts(Vec<Account>);

/// One user or one group.
pub struct Account {
    pub name: String,
    /// The uid or the gid.
    pub number: u32,
    /// The home directory, which is empty for a group.
    pub home: PathBuf,
}

impl Accounts {
    pub fn users() -> Self {
        Self::read(USERS_FILE)
    }

    pub fn groups() -> Self {
        Self::read(GROUPS_FILE)
    }

    /// Parses a file in the format of passwd(5) or group(5). Invalid lines are skipped, and an unreadable file gives no
    /// accounts.
    fn read(file: &str) -> Self {
        let parse = |line: &str| {
            // The fields are `name:password:number:...`. Only passwd has a sixth one, the home directory.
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

    /// The home directories of the users from [`FIRST_HUMAN_UID`] on, which includes `nobody`.
    pub fn homes_of_persons(&self) -> impl Iterator<Item = &PathBuf> {
        self.0
            .iter()
            .filter(|account| account.number >= FIRST_HUMAN_UID)
            .map(|account| &account.home)
    }

    pub fn home_of(&self, number: u32) -> Option<&PathBuf> {
        self.0.iter().find(|account| account.number == number).map(|account| &account.home)
    }

    pub fn named(&self, name: &str) -> Option<&Account> {
        self.0.iter().find(|account| account.name == name)
    }

    /// Finds the account with this number. Returns `None` also for root, nobody and systemd's dynamic users, whose
    /// numbers need no translation between machines.
    pub fn translatable(&self, number: u32) -> Option<&Account> {
        let is_fixed = number == 0 || number == NOBODY || DYNAMIC_NUMBERS.contains(&number);
        if is_fixed {
            return None;
        }
        self.0.iter().find(|account| account.number == number)
    }

    /// Returns the names of these numbers, and skips those that [`Self::translatable`] does not find.
    pub fn names_of(&self, numbers: impl IntoIterator<Item = u32>) -> BTreeSet<String> {
        numbers
            .into_iter()
            .filter_map(|number| Some(self.translatable(number)?.name.clone()))
            .collect()
    }

    /// Returns the number of each of these names that this machine knows.
    pub fn numbers_of(&self, names: &BTreeSet<String>) -> BTreeMap<String, u32> {
        names.iter().filter_map(|name| Some((name.clone(), self.named(name)?.number))).collect()
    }
}

/// A configured user or group does not exist on this machine.
#[derive(Debug, thiserror::Error)]
#[error("there is no {kind} {name:?} in {file}; give its number instead")]
pub struct UnknownAccount {
    kind: &'static str,
    name: String,
    file: &'static str,
}

/// Returns the uid for a text that is a user's name or a number.
pub fn user(name: &str) -> Result<u32, UnknownAccount> {
    find("user", name, USERS_FILE)
}

/// Returns the gid for a text that is a group's name or a number, or `None` without a text.
pub fn group(name: Option<&str>) -> Result<Option<u32>, UnknownAccount> {
    name.map(|name| find("group", name, GROUPS_FILE)).transpose()
}

/// Parses `name` as a number, or else looks it up in `file`. `kind` is "user" or "group", for the error message.
fn find(kind: &'static str, name: &str, file: &'static str) -> Result<u32, UnknownAccount> {
    let number = name.parse().ok().or_else(|| Some(Accounts::read(file).named(name)?.number));
    number.ok_or_else(|| UnknownAccount { kind, name: name.to_owned(), file })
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

    #[test]
    fn an_account_is_found_by_its_name_or_its_number() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"rene:x:1000:1000:Ren\xe9:/home/rene:/bin/sh\nwww:x:33:33").unwrap();
        assert_eq!(Accounts::read(file.path().to_str().unwrap()).named("www").unwrap().number, 33);
        assert_eq!(user("1234").unwrap(), 1234);
        assert_eq!(user("root").unwrap(), 0);
        assert!(user("roo").is_err());
    }
}
