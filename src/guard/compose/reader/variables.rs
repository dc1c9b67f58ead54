//! Replaces the variables in a Compose file, with the values of files such as `.env`.

use std::collections::{BTreeMap, BTreeSet};

/// The variables that are replaced in a Compose file (the Compose specification, "Interpolation").
#[derive(Default)]
pub struct Variables {
    values: BTreeMap<String, String>,
    /// The names of the variables that were used without a value or a default.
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

/// Splits a text after the name of a variable at its beginning.
fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len()),
    )
}

/// Splits the text after a `$` into the expression and the rest. The expression is what stands in braces, or else the
/// name of a variable. It is empty if there is neither.
fn split_expression(after_dollar: &str) -> (&str, &str) {
    if let Some(after_brace) = after_dollar.strip_prefix('{')
        && let Some(end) = closing_brace(after_brace)
    {
        (&after_brace[..end], &after_brace[end + 1..])
    } else {
        split_name(after_dollar)
    }
}

impl Variables {
    /// Adds the variables in the text of a file such as `.env`.
    pub fn load(&mut self, text: &str) {
        for line in text.lines().map(|line| line.trim().trim_start_matches("export ")) {
            if line.starts_with('#') {
                continue;
            }
            let Some((name, value)) = line.split_once('=') else { continue };
            let value = value.trim();
            let quoted =
                |quote: char| Some(value.strip_prefix(quote)?.split(quote).next()?.to_owned());
            // A value in single quotes is literal. In double quotes or without any, its variables are replaced.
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

    /// Replaces each `$NAME`, `${...}` and `$$` in a text. Fails with the name of a required variable that has no
    /// value.
    pub fn replace(&mut self, text: &str) -> Result<String, String> {
        let mut replaced = String::new();
        let mut rest = text;
        while let Some((literal, after_dollar)) = rest.split_once('$') {
            replaced += literal;
            let (expression, after_expression) = split_expression(after_dollar);
            if expression.is_empty() {
                // Both `$$` and a lone `$` stand for one dollar sign.
                replaced.push('$');
                rest = after_dollar.strip_prefix('$').unwrap_or(after_dollar);
            } else {
                replaced += &self.evaluate(expression)?;
                rest = after_expression;
            }
        }
        Ok(replaced + rest)
    }

    /// The value of an expression: `NAME`, `NAME-default`, `NAME+alternative` or `NAME?error`, as in a shell. With a
    /// colon before the operator, an empty value counts as unset.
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
