//! Reconstructs the variables that systemd gives to a service (`systemd.exec(5)`, "Environment"), so that
//! `litefs-py app exec` and a release command can run with the same.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::process::Command;

use super::properties::split_unit_list;
use super::unit::{Unit, systemctl};

/// The values of environment variables, by their names.
type Variables = BTreeMap<String, String>;

/// Reads a value up to the end of its line, as `EnvironmentFile=` does. Quotes count only at its beginning.
fn value(rest: &mut std::str::Chars<'_>) -> String {
    let mut value = String::new();
    let mut kept_len = 0;
    let mut quote = None;
    let mut is_bare = false;
    while let Some(next) = rest.next() {
        match (quote, next) {
            (None, '\n') => break,
            (None, ' ' | '\t' | '\r') => {
                value.extend(is_bare.then_some(next));
                continue;
            }
            (None, '\'' | '"') if !is_bare => quote = Some(next),
            (Some(open), _) if open == next => quote = None,
            (None | Some('"'), '\\') => {
                let escaped = rest.next().filter(|one| *one != '\n');
                let stays = quote.is_some() && escaped.is_some_and(|one| !"\"\\`$".contains(one));
                value.extend(stays.then_some('\\').into_iter().chain(escaped));
            }
            _ => {
                is_bare |= quote.is_none();
                value.push(next);
            }
        }
        kept_len = value.len();
    }
    value.truncate(kept_len);
    value
}

/// Parses the text of an `EnvironmentFile`.
fn parse_file(mut text: &str) -> Variables {
    let mut all = Variables::new();
    while !text.is_empty() {
        let (line, below) = text.split_once('\n').unwrap_or((text, ""));
        let is_comment = line.trim_start().starts_with(['#', ';']);
        text = match line.split_once('=') {
            Some((name, _)) if !is_comment => {
                let mut rest = text[name.len() + 1..].chars();
                all.insert(name.trim().to_owned(), value(&mut rest));
                rest.as_str()
            }
            _ => below,
        };
    }
    all
}

impl Unit {
    /// The service's variables: those of the manager, of the unit and of its environment files, of which the later ones
    /// win.
    pub fn environment(&self) -> io::Result<Variables> {
        let pair =
            |word: &str| word.split_once('=').map(|(name, value)| (name.into(), value.into()));
        let mut all: Variables =
            systemctl(&["show-environment"])?.lines().filter_map(pair).collect();
        all.extend(
            split_unit_list(self.show("Environment")?.get("Environment"))
                .iter()
                .filter_map(|it| pair(it)),
        );
        // There is one line for each file, such as `/etc/default/web (ignore_errors=yes)`.
        let files = systemctl(&["show", "--value", "--property=EnvironmentFiles", "--", &self.0])?;
        for (path, _) in files.lines().filter_map(|line| line.rsplit_once(" (")) {
            all.extend(parse_file(&fs::read_to_string(path).unwrap_or_default()));
        }
        Ok(all)
    }

    /// Gives a command the variables and the working directory that the service's own processes get.
    pub fn apply_environment(&self, command: &mut Command) -> io::Result<()> {
        let properties = self.show("WorkingDirectory,StateDirectory")?;
        if let Ok(state) = std::env::join_paths(properties.state_directories()) {
            command.env("STATE_DIRECTORY", state);
        }
        let directory = Some(properties.working_directory()).filter(|it| it.is_absolute());
        command.envs(self.environment()?).current_dir(directory.unwrap_or("/".as_ref()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_variables_is_read_as_systemd_reads_it() {
        let text = "# A=no\nA = it's  $x \nB='1\\\n2'\nC=\"\\\"\\n \"\nnothing\nD=a\\\nb\nE=";
        let found: Vec<_> = parse_file(text).into_values().collect();
        assert_eq!(found, ["it's  $x", "1\\\n2", "\"\\n ", "ab", ""]);
    }
}
