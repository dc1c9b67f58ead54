//! The encodings of the requests and answers of an [`Endpoint`](super::Endpoint).

use std::convert::Infallible;
use std::error::Error;
use std::marker::PhantomData;
use std::str::Utf8Error;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Turns a value into bytes, and back.
pub trait Codec {
    type Value;
    type Error: Error + Send + Sync + 'static;

    fn encode(value: &Self::Value) -> Result<Bytes, Self::Error>;
    fn decode(bytes: &[u8]) -> Result<Self::Value, Self::Error>;
}

pub struct Json<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Codec for Json<T> {
    type Value = T;
    type Error = serde_json::Error;

    fn encode(value: &T) -> Result<Bytes, Self::Error> {
        serde_json::to_vec(value).map(Bytes::from)
    }

    fn decode(bytes: &[u8]) -> Result<T, Self::Error> {
        serde_json::from_slice(bytes)
    }
}

/// Bytes after the value are ignored.
pub struct Postcard<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Codec for Postcard<T> {
    type Value = T;
    type Error = postcard::Error;

    fn encode(value: &T) -> Result<Bytes, Self::Error> {
        postcard::to_allocvec(value).map(Bytes::from)
    }

    fn decode(bytes: &[u8]) -> Result<T, Self::Error> {
        postcard::from_bytes(bytes)
    }
}

/// Plain UTF-8.
pub struct Text;

impl Codec for Text {
    type Value = String;
    type Error = Utf8Error;

    fn encode(value: &String) -> Result<Bytes, Self::Error> {
        Ok(value.clone().into())
    }

    fn decode(bytes: &[u8]) -> Result<String, Self::Error> {
        std::str::from_utf8(bytes).map(str::to_owned)
    }
}

/// The bytes as they are.
pub struct Raw;

impl Codec for Raw {
    type Value = Vec<u8>;
    type Error = Infallible;

    fn encode(value: &Vec<u8>) -> Result<Bytes, Self::Error> {
        Ok(value.clone().into())
    }

    fn decode(bytes: &[u8]) -> Result<Vec<u8>, Self::Error> {
        Ok(bytes.to_vec())
    }
}

/// No bytes are sent, and any that arrive are ignored.
pub struct Empty;

impl Codec for Empty {
    type Value = ();
    type Error = Infallible;

    fn encode((): &()) -> Result<Bytes, Self::Error> {
        Ok(Bytes::new())
    }

    fn decode(_: &[u8]) -> Result<(), Self::Error> {
        Ok(())
    }
}
