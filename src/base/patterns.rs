//! Patterns for names, in which `*` matches any characters.

/// Whether a name matches a pattern.
pub fn glob_matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(first) else { return false };
    let mut parts: Vec<&str> = parts.collect();
    let Some(last) = parts.pop() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::glob_matches;

    #[test]
    fn stars_stand_for_any_characters() {
        for (pattern, name) in [
            ("a.db", "a.db"),
            ("*", ""),
            ("cache*", "cache.db"),
            ("*-tmp.db", "x-tmp.db"),
            ("a*b*c", "a1b2bc"),
        ] {
            assert!(glob_matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("a.db", "a.db2"), ("", "a"), ("a*b*c", "acb"), ("ab*ba", "aba")] {
            assert!(!glob_matches(pattern, name), "{pattern} {name}");
        }
    }
}
