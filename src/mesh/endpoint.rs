//! Typed calls. An [`Endpoint`] declares a method once, for both its caller and its handler.

use std::error::Error;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{CallError, Codec, HandlerError, Mesh};
use litefs_py_base::NodeId;

/// The method with the number `N`, whose request has the codec `Q` and whose answer has the codec `A`.
///
/// All three are part of the wire format, so a number never gets another meaning.
pub struct Endpoint<const N: u8, Q, A>(PhantomData<(Q, A)>);

impl<const N: u8, Q: Codec, A: Codec> Endpoint<N, Q, A> {
    pub const NUMBER: u8 = N;

    /// Sends a request to a node, and waits for the answer.
    pub async fn call<T: Transport + ?Sized>(
        transport: &T,
        to: NodeId,
        request: &Q::Value,
        timeout: Duration,
    ) -> Result<A::Value, T::Error> {
        let request = Q::encode(request).map_err(|error| T::codec_error(to, &error))?;
        let answer = transport.send(to, N, request, timeout).await?;
        A::decode(&answer).map_err(|error| T::codec_error(to, &error))
    }

    pub fn read_request(request: &[u8]) -> Result<Q::Value, HandlerError> {
        Q::decode(request).map_err(HandlerError::failed)
    }

    pub fn write_answer(answer: &A::Value) -> Result<Bytes, HandlerError> {
        A::encode(answer).map_err(HandlerError::failed)
    }

    /// For tests of the wire format.
    ///
    /// # Panics
    /// The endpoint has another number, or does not read and write these examples unchanged.
    pub fn assert_wire(number: u8, request: &[u8], answer: &[u8]) {
        fn again<C: Codec>(bytes: &[u8]) -> Result<Bytes, String> {
            C::decode(bytes).and_then(|value| C::encode(&value)).map_err(|error| error.to_string())
        }
        assert_eq!(N, number);
        assert_eq!(again::<Q>(request), Ok(Bytes::copy_from_slice(request)), "request {N}");
        assert_eq!(again::<A>(answer), Ok(Bytes::copy_from_slice(answer)), "answer {N}");
    }
}

/// Carries the bytes of a call to another node, and those of the answer back.
pub trait Transport {
    type Error;

    fn send(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, Self::Error>>;

    /// The error for a request that cannot be encoded, or an answer that cannot be decoded.
    fn codec_error(node: NodeId, error: &dyn Error) -> Self::Error;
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

    fn codec_error(node: NodeId, error: &dyn Error) -> CallError {
        CallError::Malformed { node, why: error.to_string() }
    }
}
