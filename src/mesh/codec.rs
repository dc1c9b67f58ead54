//! The encodings of the requests and answers of a [`Call`](super::Call).

use std::convert::Infallible;

use bytes::Bytes;
use litefs_py_base::binary::{DecodeError, EncodeError};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte of a [`Versioned`] message.
const VERSION: u8 = 1;

#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the message is empty")]
    Empty,
    #[error("the message is of version {0}, and this program knows version {VERSION}")]
    Version(u8),
    #[error("the message is of another kind")]
    Kind,
    #[error("the message has {0} bytes too many")]
    Surplus(usize),
    #[error("the message cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the message is cut off or damaged: {0:?}")]
    Decode(#[from] DecodeError),
    #[error("the message cannot be encoded: {0}")]
    Encode(#[from] EncodeError),
}

/// Turns a value into bytes, and back.
pub trait Codec<T> {
    /// Tells apart the calls that share a number. It is written as serde writes the variant of an enum.
    type Tag;

    fn encode(tag: Option<Self::Tag>, value: &T) -> Result<Bytes, CodecError>;
    fn decode(tag: Option<Self::Tag>, bytes: &[u8]) -> Result<T, CodecError>;
}

/// JSON. With a tag, it is `{"Tag":value}`, or `"Tag"` for `()`.
pub struct Json;

impl Json {
    pub fn tag(bytes: &[u8]) -> Option<&str> {
        str::from_utf8(bytes.split(|byte| *byte == b'"').nth(1)?).ok()
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    type Tag = &'static str;

    fn encode(tag: Option<&str>, value: &T) -> Result<Bytes, CodecError> {
        let value = serde_json::to_string(value)?;
        Ok(Bytes::from(match tag {
            None => value,
            Some(tag) if value == "null" => format!("\"{tag}\""),
            Some(tag) => format!("{{\"{tag}\":{value}}}"),
        }))
    }

    fn decode(tag: Option<&str>, bytes: &[u8]) -> Result<T, CodecError> {
        let value = match tag {
            None => Some(bytes),
            Some(tag) if bytes == format!("\"{tag}\"").as_bytes() => Some(&b"null"[..]),
            Some(tag) => bytes
                .strip_prefix(format!("{{\"{tag}\":").as_bytes())
                .and_then(|rest| rest.strip_suffix(b"}")),
        };
        Ok(serde_json::from_slice(value.ok_or(CodecError::Kind)?)?)
    }
}

/// postcard, in which `()` has no bytes. Bytes after the value are ignored.
pub struct Postcard;

impl<T: Serialize + DeserializeOwned> Codec<T> for Postcard {
    type Tag = Infallible;

    fn encode(_: Option<Infallible>, value: &T) -> Result<Bytes, CodecError> {
        Ok(postcard::to_vec(value)?.into())
    }

    fn decode(_: Option<Infallible>, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(postcard::from_bytes(bytes)?)
    }
}

/// A version byte, the tag if there is one, and postcard.
pub struct Versioned;

impl Versioned {
    pub fn tag(bytes: &[u8]) -> Option<u8> {
        bytes.get(1).copied()
    }

    pub fn write(tag: Option<u8>, value: &impl Serialize) -> Result<Bytes, CodecError> {
        let head: Vec<u8> = [VERSION].into_iter().chain(tag).collect();
        Ok(postcard::serialize_with_flavor(value, head)?.into())
    }

    pub fn read<T: DeserializeOwned>(tag: Option<u8>, bytes: &[u8]) -> Result<T, CodecError> {
        let body = match bytes.split_first().ok_or(CodecError::Empty)? {
            (&VERSION, rest) => rest.strip_prefix(tag.as_slice()).ok_or(CodecError::Kind)?,
            (&version, _) => return Err(CodecError::Version(version)),
        };
        match postcard::take_from_bytes(body)? {
            (value, []) => Ok(value),
            (_, surplus) => Err(CodecError::Surplus(surplus.len())),
        }
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Versioned {
    type Tag = u8;

    fn encode(tag: Option<u8>, value: &T) -> Result<Bytes, CodecError> {
        Self::write(tag, value)
    }

    fn decode(tag: Option<u8>, bytes: &[u8]) -> Result<T, CodecError> {
        Self::read(tag, bytes)
    }
}

/// The bytes of a text, a vector or an array, as they are.
pub struct Raw;

impl<T: AsRef<[u8]> + TryFrom<Vec<u8>>> Codec<T> for Raw {
    type Tag = Infallible;

    fn encode(_: Option<Infallible>, value: &T) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(value.as_ref()))
    }

    fn decode(_: Option<Infallible>, bytes: &[u8]) -> Result<T, CodecError> {
        T::try_from(bytes.to_vec()).map_err(|_| CodecError::Kind)
    }
}
