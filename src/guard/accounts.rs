//! The users and the groups of this machine, by their names and their numbers. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Gid, Uid, getegid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::tool;

/// systemd gives these to dynamic users, and changes the owners of their files itself.
const DYNAMIC_NUMBERS: RangeInclusive<u32> = 61_184..=65_519;
const NOBODY: u32 = 65_534;

/// The first number of a person's account (`login.defs(5)`).
pub const FIRST_PERSON: u32 = 1000;

/// A package makes an account with one of these numbers for its own service. The lower ones, such as that of `www-data`, are
/// on every machine, and unrelated services share them (Debian Policy, 9.2.2).
pub const OF_ONE_PACKAGE: std::ops::Range<u32> = 100..FIRST_PERSON;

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

    pub fn homes_of_persons(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|it| it.number >= FIRST_PERSON).map(|it| &it.home)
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

/// The user that an instance runs as.
#[derive(Debug, Clone)]
pub struct User {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub(crate) groups: Vec<u32>,
    pub home: Option<PathBuf>,
}

fn home_of(uid: u32) -> Option<PathBuf> {
    Accounts::users().0.into_iter().find(|account| account.number == uid).map(|it| it.home)
}

impl User {
    /// It takes a name or a number. `id` also knows the users of a directory service, which a static program cannot ask.
    pub fn named(name: &str) -> io::Result<Self> {
        let id = |option: &str| tool::output(tool::command("id").args([option, "--", name]));
        let number = |text: &str| text.parse::<u32>().map_err(io::Error::other);
        let uid = number(&id("-u")?)?;
        let groups = id("-G")?.split(' ').map(number).collect::<io::Result<_>>()?;
        Ok(Self { name: id("-nu")?, uid, gid: number(&id("-g")?)?, groups, home: home_of(uid) })
    }

    /// The user of this process, who may have no name.
    pub fn current() -> Self {
        let uid = geteuid().as_raw();
        let home = std::env::home_dir().or_else(|| home_of(uid));
        Self { name: uid.to_string(), uid, gid: getegid().as_raw(), groups: Vec::new(), home }
    }

    pub fn is_current(&self) -> bool {
        self.uid == geteuid().as_raw()
    }

    /// The directory of its caches (XDG Base Directory Specification).
    pub fn cache(&self) -> Option<PathBuf> {
        self.home.as_ref().filter(|home| home.is_absolute()).map(|home| home.join(".cache"))
    }

    /// Whether the mode of a directory lets it reach what is in there.
    pub fn can_search(&self, directory: &Path) -> bool {
        directory.metadata().is_ok_and(|found| {
            let shift = if found.uid() == self.uid {
                6
            } else {
                3 * u32::from(self.groups.contains(&found.gid()))
            };
            self.uid == 0 || (found.mode() >> shift) & 1 != 0
        })
    }

    /// Makes a command run as this user, with its groups and its home.
    #[expect(unsafe_code, reason = "std cannot set the supplementary groups")]
    pub fn run(&self, command: &mut Command) {
        if self.is_current() {
            return;
        }
        command.env("USER", &self.name).env("LOGNAME", &self.name).env_remove("XDG_CACHE_HOME");
        command.env("HOME", self.home.as_deref().unwrap_or(Path::new("/")));
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        let switch = move || {
            set_thread_groups(&groups)?;
            set_thread_gid(gid)?;
            Ok(set_thread_uid(uid)?)
        };
        // SAFETY: the child has one thread, in which this makes three system calls and allocates nothing.
        unsafe { command.pre_exec(switch) };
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
