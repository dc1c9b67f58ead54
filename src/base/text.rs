//! Decodes text files that users have edited, in the encoding that their byte-order mark names.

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

/// Why a text is not a valid API token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenTextError {
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("it is empty")]
    Empty,
    #[error("it has several lines, but a token has only one; a mail program may have wrapped it")]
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

/// The lines of a file like `~/.aws/credentials` that are in the section `default` or before any section, with their ends.
pub fn default_section(text: &str) -> impl Iterator<Item = &str> {
    let mut is_default = true;
    text.split_inclusive(['\r', '\n']).filter(move |line| {
        if let Some(name) = line.trim().strip_prefix('[') {
            is_default = name.trim_end_matches(']').trim() == "default";
        }
        is_default
    })
}

/// Reads the bearer token from a file or a header. Removes white space and quotes around it, which
/// editors and `.env` files add.
///
/// # Errors
/// There is no token, or it has characters that HTTP does not allow.
pub fn token(bytes: &[u8]) -> Result<String, TokenTextError> {
    let text = decode(bytes)?;
    let text = text.trim_matches(is_around);
    let unquoted = ['"', '\''].iter().find_map(|quote| {
        text.strip_prefix(*quote)?.strip_suffix(*quote).map(|inner| inner.trim_matches(is_around))
    });
    let token = unquoted.unwrap_or(text);
    if token.is_empty() {
        return Err(TokenTextError::Empty);
    }
    if token.contains(['\n', '\r']) {
        return Err(TokenTextError::Lines);
    }
    match token.chars().find(|character| !matches!(character, ' '..='~')) {
        Some(character) => Err(TokenTextError::Character(character)),
        None => Ok(token.to_owned()),
    }
}

/// White space and invisible characters, which may be copied along from a mail or a web page.
fn is_around(character: char) -> bool {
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
