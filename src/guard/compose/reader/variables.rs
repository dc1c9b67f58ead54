//! Replaces the variables in a Compose file (the Compose specification, "Interpolation").

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Variables {
    values: BTreeMap<String, String>,
    /// Those that were used without a value or a default.
    pub unset: BTreeSet<String>,
}

/// The length of the text up to the brace that closes an expression, which may contain others.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_u32;
    text.char_indices().find_map(|(at, character)| {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
        None
    })
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len()),
    )
}

impl Variables {
    /// Adds those of a file such as `.env`.
    pub fn load(&mut self, text: &str) {
        for line in text.lines().map(|line| line.trim().trim_start_matches("export ")) {
            let Some((name, value)) = line.split_once('=').filter(|_| !line.starts_with('#'))
            else {
                continue;
            };
            let value = value.trim();
            let quoted =
                |quote: char| Some(value.strip_prefix(quote)?.split(quote).next()?.to_owned());
            let value = quoted('\'').unwrap_or_else(|| {
                let bare = || value.split(" #").next().unwrap_or_default().trim().to_owned();
                self.replace(&quoted('"').unwrap_or_else(bare)).unwrap_or_default()
            });
            self.values.insert(name.trim().to_owned(), value);
        }
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Fails with the name of a required variable that has no value.
    pub fn replace(&mut self, text: &str) -> Result<String, String> {
        let mut replaced = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            replaced += before;
            let braced = after
                .strip_prefix('{')
                .and_then(|inner| Some(inner.split_at(closing_brace(inner)?)));
            let (expression, behind) =
                braced.map_or_else(|| split_name(after), |(inner, behind)| (inner, &behind[1..]));
            if expression.is_empty() {
                replaced.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            } else {
                replaced += &self.evaluate(expression)?;
                rest = behind;
            }
        }
        Ok(replaced + rest)
    }

    fn evaluate(&mut self, expression: &str) -> Result<String, String> {
        let (name, operation) = split_name(expression);
        let value = self
            .values
            .get(name)
            .filter(|value| !(operation.starts_with(':') && value.is_empty()))
            .cloned();
        let operation = operation.trim_start_matches(':');
        match (operation.chars().next(), value) {
            (Some('+'), Some(_)) | (Some('-'), None) => self.replace(&operation[1..]),
            (Some('+'), None) => Ok(String::new()),
            (_, Some(value)) => Ok(value),
            (Some('?'), None) => Err(name.to_owned()),
            (_, None) => {
                self.unset.insert(name.to_owned());
                Ok(String::new())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_variable_is_replaced() {
        let mut variables = Variables::default();
        variables.load("A=1 # one\r\nexport B=\"${A} 2\"\n#C=3\nE=\nQ='$A'");
        let replaced = variables.replace("$A ${B} $$A ${C:-${A}x} ${E-y}${E:-z} ${A:+w} $Q $C$");
        assert_eq!(replaced.unwrap(), "1 1 2 $A 1x z w $A $");
        assert_eq!(variables.unset, ["C".to_owned()].into());
        assert_eq!(variables.replace("${E:?say it}"), Err("E".to_owned()));
    }
}
