//! Orders the versions of an application.

/// A run of letters or of digits in a version. The variants are in the order in which they sort.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// A word sorts before the end, so `2.0-rc1` is older than `2.0`.
    Word(String),
    End,
    Number(u128),
}

fn parts(version: &str) -> Vec<Part> {
    let version = version.strip_prefix('v').unwrap_or(version);
    let same_kind = |a: &u8, b: &u8| a.is_ascii_digit() == b.is_ascii_digit();
    let part = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        text.parse().map_or_else(|_| Part::Word(text.into_owned()), Part::Number)
    };
    let fields = version.split(|one: char| !one.is_alphanumeric());
    let parts = fields.flat_map(|field| field.as_bytes().chunk_by(same_kind)).map(part);
    parts.chain([Part::End]).collect()
}

/// Whether `version` is older than `than`. Numbers are compared by their value, so `1.9` is older than `1.10`.
pub fn is_older(version: &str, than: &str) -> bool {
    parts(version) < parts(than)
}

#[cfg(test)]
mod tests {
    use super::is_older;

    #[test]
    fn versions_are_ordered_by_their_numbers_and_suffixes() {
        let rising = ["1.9", "1.9.1", "v1.10-beta2", "1.10-rc1", "1.10", "1.10.1", "2026.1"];
        for (at, version) in rising.iter().enumerate() {
            for (other_at, other) in rising.iter().enumerate() {
                assert_eq!(is_older(version, other), at < other_at, "{version} and {other}");
            }
        }
    }
}
