//! Reads the small text files that users write: configuration, credentials, tokens and keys.
//!
//! Such files come from any editor, or are pasted from a mail or a web page. So [`decode`] accepts the encoding that a
//! byte-order mark names, and the other functions accept any line ends and invisible padding, with comments and quotes
//! as in a shell. The errors tell the user how to repair the file. [`printable`] makes a text safe for a terminal.

use encoding_rs::{Encoding, UTF_8};

/// Why a file cannot be read as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    #[error("line {line} is not in UTF-8 (byte {byte:#04x}); save the file as UTF-8")]
    NotUtf8 { line: usize, byte: u8 },
    #[error("the file begins in UTF-16, but has invalid characters; save it as UTF-8")]
    NotUtf16,
    #[error("the file is not text: it contains NUL bytes; if it is in UTF-16, save it as UTF-8")]
    Binary,
}

/// Why a file does not hold one token, key or URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenTextError {
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("it is empty")]
    Empty,
    #[error(
        "it has several lines, but must have one besides comments; a mail program may have wrapped it"
    )]
    Lines,
    #[error("it holds {0:?}, which no HTTP header can carry")]
    Character(char),
}

/// Decodes a file, which is in UTF-8 unless its byte-order mark says otherwise. Removes the mark.
///
/// # Errors
/// The file is not text in that encoding.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let (encoding, mark_len) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let bytes = &bytes[mark_len..];
    if encoding == UTF_8 {
        return utf8(bytes);
    }
    let text = encoding.decode_without_bom_handling_and_without_replacement(bytes);
    text.filter(|text| !text.contains('\0')).map(String::from).ok_or(TextError::NotUtf16)
}

/// Validates UTF-8, and reports the line of the first invalid byte.
fn utf8(bytes: &[u8]) -> Result<String, TextError> {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.contains('\0') => Err(TextError::Binary),
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let (good, rest) = bytes.split_at_checked(error.valid_up_to()).unwrap_or((bytes, &[]));
            let line = good.split(|byte| *byte == b'\n').count();
            Err(TextError::NotUtf8 { line, byte: rest.first().copied().unwrap_or_default() })
        }
    }
}

/// Returns the lines of a file like `~/.aws/credentials` that are in the section `default` or before any section, with
/// their line ends.
pub fn default_section(text: &str) -> impl Iterator<Item = &str> {
    let mut is_default = true;
    text.split_inclusive(['\r', '\n']).filter(move |line| {
        if let Some(name) = value(line).strip_prefix('[') {
            is_default = name.trim_end_matches(']').trim() == "default";
        }
        is_default
    })
}

/// The lines that are neither empty nor comments, without the white space around them.
pub fn content_lines(text: &str) -> impl Iterator<Item = &str> {
    let trimmed = text.split(['\r', '\n']).map(|line| line.trim_matches(is_padding));
    trimmed.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Returns the value in a line, as a shell would read it: without the quotes around it, and without a comment, which
/// begins with white space and `#`. So `"a # b" # c` gives `a # b`, and `a#b # c` gives `a#b`.
pub fn value(line: &str) -> &str {
    // Whether `rest` is only padding, or padding and then a comment.
    let is_end = |rest: &str| {
        let after_space = rest.trim_start_matches(is_padding);
        after_space.is_empty() || (after_space.starts_with('#') && after_space != rest)
    };
    let trimmed = line.trim_matches(is_padding);
    // The value is quoted if it begins with a quote, and the same quote occurs again at the end of the value.
    let quoted = ['"', '\''].into_iter().find_map(|quote| {
        let inner = trimmed.strip_prefix(quote)?;
        let (end, _) = inner.match_indices(quote).find(|(at, _)| is_end(&inner[at + 1..]))?;
        Some(&inner[..end])
    });
    // Otherwise the value reaches up to the first padding after which only a comment, or nothing, follows.
    let unquoted = || {
        let end = line.match_indices(is_padding).find(|(at, _)| is_end(&line[*at..]));
        end.map_or(line, |(at, _)| &line[..at])
    };
    quoted.unwrap_or_else(unquoted).trim_matches(is_padding)
}

/// The names and values of the lines `NAME=VALUE`, which may begin with `export`.
pub fn assignments(text: &str) -> impl Iterator<Item = (&str, &str)> {
    content_lines(text).filter_map(|line| {
        let (name, rest) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
        Some((name.trim_matches(is_padding), value(rest)))
    })
}

/// Replaces the control characters of a text that is to be one line, because a terminal would interpret them.
pub fn printable(line: &str) -> String {
    line.replace(char::is_control, "?")
}

/// Reads a file that holds one token or URL.
///
/// # Errors
/// It has none or several, or characters that HTTP does not allow.
pub fn token(bytes: &[u8]) -> Result<String, TokenTextError> {
    let text = decode(bytes)?;
    let line = only_line(&text)?;
    // `line` begins with `#` only if the file has no other kind of line. A single word is then the token, because a
    // random secret may begin with `#`. Several words are a comment, so the file has no token.
    let is_only_comments = line.starts_with('#') && line.contains(is_padding);
    validate_token(if is_only_comments { "" } else { value(line) })
}

/// Reads a file that holds an encryption key. Unlike in [`token`], a `#` within the line begins no comment. A passphrase
/// may contain ` #`, and without its end it would not decrypt the data.
///
/// # Errors
/// As for [`token`].
pub fn key(bytes: &[u8]) -> Result<String, TokenTextError> {
    let text = decode(bytes)?;
    let line = only_line(&text)?;
    let unquoted =
        ['"', '\''].into_iter().find_map(|quote| line.strip_prefix(quote)?.strip_suffix(quote));
    validate_token(unquoted.unwrap_or(line).trim_matches(is_padding))
}

/// Returns the only line that is no comment, or the whole text if there is none. Fails if there are several.
fn only_line(text: &str) -> Result<&str, TokenTextError> {
    let mut lines = content_lines(text);
    let line = lines.next().unwrap_or(text.trim_matches(is_padding));
    if lines.next().is_some() { Err(TokenTextError::Lines) } else { Ok(line) }
}

/// Accepts a token that is not empty and has only printable ASCII characters.
fn validate_token(token: &str) -> Result<String, TokenTextError> {
    if token.is_empty() {
        return Err(TokenTextError::Empty);
    }
    match token.chars().find(|character| !matches!(character, ' '..='~')) {
        Some(character) => Err(TokenTextError::Character(character)),
        None => Ok(token.to_owned()),
    }
}

/// Whether this is white space or an invisible character, which may be copied along from a mail or a web page.
fn is_padding(character: char) -> bool {
    // These are the zero-width space and joiners, the word joiner, the byte-order mark and the soft hyphen.
    character.is_whitespace()
        || matches!(character, '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}' | '\u{ad}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn as_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn text_is_read_however_it_was_saved() {
        let text = "cluster: app\r\n# B\u{fc}ro \u{1f680}\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            as_utf16(&marked, u16::to_le_bytes),
            as_utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{:?}", &bytes[..4]);
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert_eq!(decode(b"a").as_deref(), Ok("a"));
    }

    #[test]
    fn invalid_text_is_reported_with_its_line() {
        let latin = decode(b"cluster: app\n# B\xfcro\n");
        assert_eq!(latin, Err(TextError::NotUtf8 { line: 2, byte: 0xfc }));
        assert_eq!(decode(b"\xff\xfea\0b"), Err(TextError::NotUtf16));
        assert_eq!(decode(b"SQLite format 3\0"), Err(TextError::Binary));
        assert_eq!(decode(&as_utf16("a: b", u16::to_le_bytes)), Err(TextError::Binary));
        assert_eq!(decode(&[0; 8]), Err(TextError::Binary));
    }

    #[test]
    fn a_comment_is_no_part_of_a_token() {
        for (file, expected) in [
            ("# for CI\r\n\r\nab\r\n# end", "ab"),
            ("ab\t # for CI\n", "ab"),
            ("'ab' # it's 'new'", "ab"),
            ("\"a # b\"", "a # b"),
            ("a#b c", "a#b c"),
            ("#ab\n", "#ab"),
        ] {
            assert_eq!(token(file.as_bytes()).as_deref(), Ok(expected), "{file:?}");
        }
        assert_eq!(token(b"# put the token here"), Err(TokenTextError::Empty));
    }

    #[test]
    fn a_key_has_all_of_its_line() {
        for (file, expected) in
            [("a # b\n", "a # b"), ("#a b", "#a b"), ("# the key\r\n'a # b'\r\n", "a # b")]
        {
            assert_eq!(key(file.as_bytes()).as_deref(), Ok(expected), "{file:?}");
        }
    }

    #[test]
    fn assignments_are_read_as_a_shell_would() {
        let text = "# A=0\rA=1  \r\n export B = \"2 # 2\" # two\nC=    # none\nD=#=\nnothing\n";
        let expected = [("A", "1"), ("B", "2 # 2"), ("C", ""), ("D", "#=")];
        assert_eq!(assignments(text).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_token_is_read_whatever_is_around_it() {
        let utf16 = as_utf16("\u{feff}a-b=\r\n", u16::to_le_bytes);
        for pasted in
            ["a-b=", " a-b=\r\n", "\"a-b=\"\n", "' a-b= '", "\u{feff}a-b=", "\u{200b}a-b=\u{a0}"]
        {
            assert_eq!(token(pasted.as_bytes()).as_deref(), Ok("a-b="), "{pasted:?}");
        }
        assert_eq!(token(&utf16).as_deref(), Ok("a-b="));
        assert_eq!(token(b"\"a b").as_deref(), Ok("\"a b"), "half a quote is its own");
        for (pasted, why) in [
            ("", TokenTextError::Empty),
            ("\n \n", TokenTextError::Empty),
            ("\"\"", TokenTextError::Empty),
            ("a\nb", TokenTextError::Lines),
            ("a\u{200b}b", TokenTextError::Character('\u{200b}')),
        ] {
            assert_eq!(token(pasted.as_bytes()), Err(why), "{pasted:?}");
        }
    }
}
