//! A position in JSON, written as LiteFS writes it. For `#[serde(with = "position_text")]`.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serializer, de};

use crate::{Checksum, Position, Txid};

/// The JSON schema of a position.
pub struct PositionText;

impl JsonSchema for PositionText {
    fn schema_name() -> Cow<'static, str> {
        "Position".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Transaction and checksum, in hexadecimal, as LiteFS writes them.",
            "type": "string",
            "pattern": "^[0-9a-f]{16}/[0-9a-f]{16}$",
        })
    }
}

pub fn serialize<S: Serializer>(position: &Position, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(position)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Position, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong = || de::Error::custom(format_args!("{text:?} is not a position"));
    let (txid, checksum) = text.split_once('/').ok_or_else(wrong)?;
    let number = |digits: &str| u64::from_str_radix(digits, 16).map_err(|_| wrong());
    Ok(Position { txid: Txid(number(txid)?), checksum: Checksum(number(checksum)?) })
}
