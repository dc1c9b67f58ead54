//! Typed remote procedure calls between nodes, and the encodings of their requests and answers.
//!
//! On the wire, a call is a method number and bytes. A crate declares each of its calls once with
//! [`calls!`](crate::calls), which implements [`Call`]. The caller then uses [`Call::call`], and the handler
//! [`Call::read_request`] and [`Call::write_answer`], so that both sides agree on the types. Several calls can share a
//! number. Each of them then has a *tag*, a name or a byte at the start of its messages, like the variant of an enum.
//!
//! A [`Codec`] ([`Json`], [`Postcard`], [`Versioned`] or [`Raw`]) turns the values into bytes. A [`Transport`] carries
//! those: normally the [`Mesh`], the TLS connections between the nodes.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{CallError, HandlerError, Mesh};
use litefs_py_base::NodeId;
use litefs_py_base::binary::{DecodeError, EncodeError};

/// Declares calls: the number, and the encoding and type of the request and of the answer.
///
/// ```text
/// calls! {
///     /// Call 92 sends a `Question` and gets a `Health`, both as JSON.
///     pub HealthCall = 92: Json<Question> => Json<Health>;
///     /// Call 82 is shared with other calls, so its request has the tag "Drill".
///     pub DrillCall = 82: Json<DrillOrder> as "Drill" => Json<Stage>;
/// }
/// ```
///
/// All of that is the wire format, so a number never gets another meaning. For a new call, use a new number and JSON.
#[macro_export]
macro_rules! calls {
    ($(
        $(#[$attribute:meta])*
        $visibility:vis $name:ident = $number:literal:
            $request_codec:ident<$request:ty> $(as $tag:literal)?
            => $answer_codec:ident<$answer:ty> $(as $answer_tag:literal)?;
    )*) => {$(
        $(#[$attribute])*
        // A call is only a type to implement `Call` on, and has no values.
        $visibility enum $name {}

        impl $crate::Call for $name {
            type Request = $request;
            type Answer = $answer;
            type RequestCodec = $crate::$request_codec;
            type AnswerCodec = $crate::$answer_codec;

            const NUMBER: u8 = $number;
            $(const TAG: $crate::Tag<Self::RequestCodec, $request> = Some($tag);)?
            $(const ANSWER_TAG: $crate::Tag<Self::AnswerCodec, $answer> = Some($answer_tag);)?
        }
    )*};
}

/// The tag of a message of type `T` in the codec `C`, if it has one.
pub type Tag<C, T> = Option<<C as Codec<T>>::Tag>;

/// One kind of request between nodes, with the one type of its answer.
pub trait Call: 'static {
    type Request: Sync;
    type Answer: Send;
    type RequestCodec: Codec<Self::Request>;
    type AnswerCodec: Codec<Self::Answer>;

    /// The method number on the wire.
    const NUMBER: u8;
    /// The tags of the request and of the answer. They are `None` unless the declaration has an `as`.
    const TAG: Tag<Self::RequestCodec, Self::Request> = None;
    const ANSWER_TAG: Tag<Self::AnswerCodec, Self::Answer> = None;

    /// Sends a request to a node, and waits for the answer.
    fn call<T: Transport + ?Sized>(
        transport: &T,
        to: NodeId,
        request: &Self::Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self::Answer, T::Error>> + Send {
        async move {
            let request = Self::write_request(request).map_err(|why| T::codec_error(to, why))?;
            let answer = transport.send(to, Self::NUMBER, request, timeout).await?;
            Self::read_answer(&answer).map_err(|why| T::codec_error(to, why))
        }
    }

    fn write_request(request: &Self::Request) -> Result<Bytes, CodecError> {
        Self::RequestCodec::encode(Self::TAG, request)
    }

    fn read_request(request: &[u8]) -> Result<Self::Request, HandlerError> {
        Self::RequestCodec::decode(Self::TAG, request).map_err(HandlerError::failed)
    }

    fn write_answer(answer: &Self::Answer) -> Result<Bytes, HandlerError> {
        Self::AnswerCodec::encode(Self::ANSWER_TAG, answer).map_err(HandlerError::failed)
    }

    fn read_answer(answer: &[u8]) -> Result<Self::Answer, CodecError> {
        Self::AnswerCodec::decode(Self::ANSWER_TAG, answer)
    }

    /// Asserts, for tests of the wire format, that the call has this number and reproduces these example messages.
    ///
    /// # Panics
    /// The call has another number, or does not read and write these examples unchanged.
    fn assert_wire(number: u8, request: &[u8], answer: &[u8]) {
        assert_eq!(Self::NUMBER, number);
        let read = Self::read_request(request).map_err(|why| why.to_string());
        let again = read.map(|value| Self::write_request(&value).ok());
        assert_eq!(again, Ok(Some(Bytes::copy_from_slice(request))), "request {number}");
        let read = Self::read_answer(answer).map_err(|why| why.to_string());
        let again = read.map(|value| Self::write_answer(&value).ok());
        assert_eq!(again, Ok(Some(Bytes::copy_from_slice(answer))), "answer {number}");
    }
}

/// Carries the bytes of a call to another node, and those of the answer back.
pub trait Transport: Sync {
    type Error: Send;

    fn send(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, Self::Error>>;

    /// The error for a request that cannot be encoded, or an answer that cannot be decoded.
    fn codec_error(node: NodeId, error: CodecError) -> Self::Error;
}

impl Transport for Mesh {
    type Error = CallError;

    fn send(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.call(to, method, request, timeout))
    }

    fn codec_error(node: NodeId, error: CodecError) -> CallError {
        CallError::Malformed { node, why: error.to_string() }
    }
}

/// The first byte of a [`Versioned`] message.
const VERSION: u8 = 1;

/// Why a message cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the message is empty")]
    Empty,
    #[error("the message is of version {0}, and this program knows version {VERSION}")]
    Version(u8),
    /// The message has another tag than expected, or its raw bytes do not fit the type.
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
    /// The type of the tags that tell apart calls with the same number. A tag is written as serde writes an enum's
    /// variant. A codec that has no tags uses [`Infallible`], so its tag is always `None`.
    type Tag;

    fn encode(tag: Option<Self::Tag>, value: &T) -> Result<Bytes, CodecError>;
    fn decode(tag: Option<Self::Tag>, bytes: &[u8]) -> Result<T, CodecError>;
}

/// The JSON encoding. With a tag, a message is `{"Tag":value}`, or `"Tag"` for `()`.
pub struct Json;

impl Json {
    /// Reads the tag of a message, which is its first string, so that a handler can dispatch on it.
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
        // Strip the tag, to get the JSON of the value. That is `None` if the message has another tag.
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

/// The plain postcard encoding, in which `()` has no bytes. Bytes after the value are ignored.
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

/// The encoding of a version byte, a tag byte if there is one, and the value in postcard. No bytes may follow.
pub struct Versioned;

impl Versioned {
    /// Reads the tag of a message, so that a handler can dispatch on it.
    pub fn tag(bytes: &[u8]) -> Option<u8> {
        bytes.get(1).copied()
    }

    /// Encodes a value. Unlike [`Codec::encode`], it also takes a type that cannot be deserialized.
    pub fn write(tag: Option<u8>, value: &impl Serialize) -> Result<Bytes, CodecError> {
        let head: Vec<u8> = [VERSION].into_iter().chain(tag).collect();
        // Postcard appends the value to `head`.
        Ok(postcard::serialize_with_flavor(value, head)?.into())
    }

    /// Decodes a value, and checks the version and the tag.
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

/// The encoding that sends the bytes of a text, a vector or an array as they are.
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

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    enum Request {
        Ping,
        Echo(Vec<String>),
    }

    calls! {
        JsonPing = 1: Json<()> as "Ping" => Raw<[u8; 2]>;
        JsonEcho = 1: Json<Vec<String>> as "Echo" => Raw<String>;
        BinaryPing = 2: Versioned<()> as 0 => Postcard<()>;
        BinaryEcho = 2: Versioned<Vec<String>> as 1 => Versioned<u8> as 7;
    }

    #[test]
    fn a_tag_is_written_like_the_variant_of_an_enum() {
        let echo = Request::Echo(vec!["\"}".to_owned()]);
        let json = |request| serde_json::to_vec(request).unwrap();
        JsonPing::assert_wire(1, &json(&Request::Ping), b"ab");
        JsonEcho::assert_wire(1, &json(&echo), "é".as_bytes());
        assert_eq!(Json::tag(&json(&Request::Ping)), JsonPing::TAG);
        assert_eq!(Json::tag(&json(&echo)), JsonEcho::TAG);

        let binary = |request| postcard::serialize_with_flavor(request, vec![1]).unwrap();
        BinaryPing::assert_wire(2, &binary(&Request::Ping), b"");
        BinaryEcho::assert_wire(2, &binary(&echo), &[1, 7, 9]);
        assert_eq!(Versioned::tag(&binary(&echo)), BinaryEcho::TAG);
    }

    #[test]
    fn a_message_of_another_call_or_version_is_refused() {
        assert!(JsonPing::read_request(br#"{"Echo":null}"#).is_err());
        assert!(matches!(JsonPing::read_answer(b"abc"), Err(CodecError::Kind)));
        assert!(matches!(JsonEcho::read_answer(&[0xff]), Err(CodecError::Kind)));
        assert!(matches!(BinaryEcho::read_answer(&[]), Err(CodecError::Empty)));
        assert!(matches!(BinaryEcho::read_answer(&[2, 7, 9]), Err(CodecError::Version(2))));
        assert!(matches!(BinaryEcho::read_answer(&[1, 6, 9]), Err(CodecError::Kind)));
        assert!(matches!(BinaryEcho::read_answer(&[1, 7, 9, 9]), Err(CodecError::Surplus(1))));
    }
}
