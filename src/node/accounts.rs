//! Finds the numbers of users and groups in the system's own files.
//!
//! The C library is not used, because a static binary has no NSS modules. A name that only a directory service knows
//! has to be configured as a number.

use std::fs;

#[derive(Debug, thiserror::Error)]
#[error("there is no {kind} {name:?} in {file}; give its number instead")]
pub struct UnknownAccount {
    kind: &'static str,
    name: String,
    file: &'static str,
}

/// A user's number, by name or number.
pub fn user(name: &str) -> Result<u32, UnknownAccount> {
    find("user", name, "/etc/passwd")
}

/// A group's number, by name or number.
pub fn group(name: Option<&str>) -> Result<Option<u32>, UnknownAccount> {
    name.map(|name| find("group", name, "/etc/group")).transpose()
}

fn find(kind: &'static str, name: &str, file: &'static str) -> Result<u32, UnknownAccount> {
    if let Ok(number) = name.parse() {
        return Ok(number);
    }
    let lines = fs::read_to_string(file).unwrap_or_default();
    number_of(&lines, name).ok_or_else(|| UnknownAccount { kind, name: name.to_owned(), file })
}

/// The lines of both files are: name, password, number, and more, separated by colons (passwd(5), group(5)).
fn number_of(lines: &str, name: &str) -> Option<u32> {
    lines.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next()? == name).then(|| fields.nth(1)?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found() {
        assert_eq!(number_of("root:x:0:0::/root:/bin/sh\nwww:x:33:33", "www"), Some(33));
        assert_eq!(number_of("root:x:0", "roo"), None);
        assert_eq!(user("1234").unwrap(), 1234);
        assert_eq!(user("root").unwrap(), 0);
        assert!(user("nobody-of-that-name").is_err());
    }
}
