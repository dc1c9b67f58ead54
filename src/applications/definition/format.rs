//! How a [`Definition`] is stored. No other module knows that there are several formats.
//!
//! | Format | What is new |
//! |---|---|
//! | 1 | |
//! | 2 | The observation |
//! | 3 | The options `--user` and `--app-version`; images in pieces; the services that are left out; clones |
//!
//! Each format only adds fields, whose defaults say what a definition without them meant. A machine that would ignore
//! one must not run the application, so it refuses a later format. An approval names the hash of the stored bytes. So a
//! definition that has been read is passed on as those bytes, and never encoded again.

use std::io;

use serde::{Deserialize, Serialize};

use super::Definition;

const FORMAT: u32 = 3;

/// A stored definition of any format begins with these bytes, and no archive in the store does.
pub(super) const BEGINNING: &[u8] = br#"{"format":"#;

#[derive(Serialize)]
struct Stored<'a> {
    format: u32,
    #[serde(flatten)]
    definition: &'a Definition,
}

#[derive(Deserialize)]
struct Header {
    format: u32,
}

pub(super) fn encode(definition: &Definition) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&Stored { format: FORMAT, definition })
}

pub(super) fn decode(bytes: &[u8]) -> io::Result<Definition> {
    let Header { format } = serde_json::from_slice(bytes)?;
    if format > FORMAT {
        return Err(io::Error::other(
            "it is of a later version of litefs-py; upgrade this machine",
        ));
    }
    Ok(serde_json::from_slice(bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_guard::mode::Mode;

    const FIELDS: &str = concat!(
        r#""node":"n1","given":{"keep-running":[]},"options":{"data":["/litefs/a"]},"command":[],"#,
        r#""places":["volumes/a"],"project":{"files":["/a/compose.yaml"],"archive":"00","model":{"name":"a"},"#,
        r#""images":[{"name":"a:1","reference":"a@sha256:0","archive":null}]}"#
    );

    #[test]
    fn a_definition_of_format_1_has_no_observation() {
        let definition = decode(format!(r#"{{"format":1,{FIELDS}}}"#).as_bytes()).unwrap();
        assert!(matches!(definition.mode(), Mode::Defined));
        assert!(definition.given_options.keep_running);
        assert_eq!(definition.project.unwrap().images[0].reference, "a@sha256:0");
    }

    #[test]
    fn a_definition_of_format_2_loses_nothing_in_the_present_format() {
        let stored = format!(r#"{{"format":2,{FIELDS},"observed":{{"users":["ada"]}}}}"#);
        let definition = decode(stored.as_bytes()).unwrap();
        assert!(definition.mode().observation().unwrap().users.contains("ada"));
        let again = encode(&definition).unwrap();
        assert!(again.starts_with(br#"{"format":3,"#));
        assert_eq!(decode(&again).unwrap(), definition);
    }

    #[test]
    fn a_later_format_is_refused() {
        let later = decode(format!(r#"{{"format":4,{FIELDS}}}"#).as_bytes()).unwrap_err();
        assert!(later.to_string().contains("upgrade"));
    }
}
