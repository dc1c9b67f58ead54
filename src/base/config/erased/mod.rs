//! Puts trait objects between the YAML parser and the types that it fills.
//!
//! serde instantiates the whole parser for each field of each type, in each crate that parses. Behind these traits it is
//! compiled once. The crate `erased-serde` does the same, but turns the parser's errors into text, which loses their kind and
//! their line.

mod parser;
mod reader;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::de::{self, Expected, Unexpected};

pub(super) use parser::erase;
pub(super) use reader::Reader;

/// What a type asks the parser for: a method of [`serde::Deserializer`].
#[derive(Clone, Copy)]
pub(super) enum Request {
    Any,
    Bool,
    I8,
    I16,
    I32,
    I64,
    U8,
    U16,
    U32,
    U64,
    F32,
    F64,
    Char,
    Str,
    String,
    Bytes,
    ByteBuf,
    Option,
    Unit,
    Seq,
    Map,
    Identifier,
    IgnoredAny,
    UnitStruct(&'static str),
    NewtypeStruct(&'static str),
    Tuple(usize),
    Struct(&'static str, &'static [&'static str]),
    Enum(&'static str, &'static [&'static str]),
}

/// What the parser has found: a method of [`de::Visitor`].
pub(super) enum Found<'a> {
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Str(&'a str),
    Bytes(&'a [u8]),
    None,
    Unit,
    Some(&'a mut dyn Source),
    Newtype(&'a mut dyn Source),
    Seq(&'a mut dyn Items),
    Map(&'a mut dyn Items),
    Enum(&'a mut dyn Items),
}

/// A [`serde::Deserializer`]. It answers one request.
pub(super) trait Source {
    fn deserialize(&mut self, request: Request, sink: &mut dyn Sink) -> Result<(), Failure>;
}

/// A [`de::Visitor`]. It takes one value, and keeps what it makes of it.
pub(super) trait Sink {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    fn visit(&mut self, found: Found<'_>) -> Result<(), Failure>;
}

/// A [`de::DeserializeSeed`] that keeps its result.
pub(super) type Seed<'a> = &'a mut dyn FnMut(&mut dyn Source) -> Result<(), Failure>;

/// A sequence, a map or a variant.
pub(super) trait Items {
    /// Gives `seed` the next element, the next key or the variant's name. At the end, it does not call `seed`.
    fn next(&mut self, seed: Seed<'_>) -> Result<(), Failure>;
    /// Gives `seed` the value of the last key, or the content of the variant.
    fn value(&mut self, _seed: Seed<'_>) -> Result<(), Failure> {
        Err(Failure::OutOfOrder)
    }
    /// Ends a variant that has no content.
    fn unit(&mut self) -> Result<(), Failure> {
        Err(Failure::OutOfOrder)
    }
}

/// An error on its way back to the parser, which makes its own error of it and adds the line.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The parser's own error waits on its side of the trait object.
    #[error("the text cannot be parsed")]
    Parser,
    #[error("a value was read out of order")]
    OutOfOrder,
    #[error("{0}")]
    Custom(String),
    #[error("invalid type: {found}, expected {expected}")]
    InvalidType { found: String, expected: String },
    #[error("invalid value: {found}, expected {expected}")]
    InvalidValue { found: String, expected: String },
    #[error("invalid length {0}, expected {1}")]
    InvalidLength(usize, String),
    #[error("unknown variant `{0}`")]
    UnknownVariant(String, &'static [&'static str]),
    #[error("unknown field `{0}`")]
    UnknownField(String, &'static [&'static str]),
    #[error("missing field `{0}`")]
    MissingField(&'static str),
}

impl Failure {
    /// The error that the parser would have made without the trait objects. `own` is its latest error.
    fn restore<E: de::Error>(self, own: Option<E>) -> E {
        match self {
            Self::Parser => own.unwrap_or_else(|| E::custom(self)),
            Self::OutOfOrder | Self::Custom(_) => E::custom(self),
            Self::InvalidType { found, expected } => {
                E::invalid_type(Unexpected::Other(&found), &expected.as_str())
            }
            Self::InvalidValue { found, expected } => {
                E::invalid_value(Unexpected::Other(&found), &expected.as_str())
            }
            Self::InvalidLength(len, expected) => E::invalid_length(len, &expected.as_str()),
            Self::UnknownVariant(name, known) => E::unknown_variant(&name, known),
            Self::UnknownField(name, known) => E::unknown_field(&name, known),
            Self::MissingField(name) => E::missing_field(name),
        }
    }
}

impl de::Error for Failure {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::InvalidType { found: found.to_string(), expected: expected.to_string() }
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::InvalidValue { found: found.to_string(), expected: expected.to_string() }
    }

    fn invalid_length(len: usize, expected: &dyn Expected) -> Self {
        Self::InvalidLength(len, expected.to_string())
    }

    fn unknown_variant(name: &str, known: &'static [&'static str]) -> Self {
        Self::UnknownVariant(name.to_owned(), known)
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        Self::UnknownField(name.to_owned(), known)
    }

    fn missing_field(name: &'static str) -> Self {
        Self::MissingField(name)
    }
}
