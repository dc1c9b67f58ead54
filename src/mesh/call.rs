//! Typed calls. [`calls!`](crate::calls) declares each [`Call`] once, for both its caller and its handler.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{CallError, Codec, CodecError, HandlerError, Mesh};
use litefs_py_base::NodeId;

/// Declares calls: the number, and the encoding and type of the request and of the answer.
///
/// ```text
/// calls! {
///     /// How are you?
///     pub HealthCall = 92: Json<Question> => Json<Health>;
///     /// The calls of one number differ in the tag of their request.
///     pub DrillCall = 82: Json<DrillOrder> as "Drill" => Json<Stage>;
/// }
/// ```
///
/// All of that is the wire format, so a number never gets another meaning. A new call gets a number of its own, and JSON.
#[macro_export]
macro_rules! calls {
    ($(
        $(#[$attribute:meta])*
        $visibility:vis $name:ident = $number:literal:
            $request_codec:ident<$request:ty> $(as $tag:literal)?
            => $answer_codec:ident<$answer:ty> $(as $answer_tag:literal)?;
    )*) => {$(
        $(#[$attribute])*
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

pub type Tag<C, T> = Option<<C as Codec<T>>::Tag>;

/// One kind of request between nodes, with the one type of its answer.
pub trait Call: 'static {
    type Request: Sync;
    type Answer: Send;
    type RequestCodec: Codec<Self::Request>;
    type AnswerCodec: Codec<Self::Answer>;

    const NUMBER: u8;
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

    /// For tests of the wire format.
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

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;
    use crate::{Json, Versioned};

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
