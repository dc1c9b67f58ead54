//! The errors of postcard, in which the binary messages and files are encoded.

use std::convert::Infallible;

use postcard::{DeserializerError, SerializerError, UnexpectedEnd};

/// A value cannot be encoded into memory.
pub type EncodeError = SerializerError<Infallible, Infallible>;

/// Bytes in memory are cut off, or encode no value of the type.
pub type DecodeError = DeserializerError<UnexpectedEnd, Infallible>;
