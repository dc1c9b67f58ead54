//! The parser's side of the trait objects. Nothing here depends on the type that is being filled.

use std::fmt;

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::{Failure, Found, Items, Request, Seed, Sink, Source};

/// Lets `seed` read one value from `deserializer`.
pub(in crate::config) fn erase<'de, D: Deserializer<'de>>(
    deserializer: D,
    seed: Seed<'_>,
) -> Result<(), D::Error> {
    let mut part = Part::new(Some(deserializer));
    seed(&mut part).map_err(|failure| failure.restore(part.error))
}

/// A part of the parser, with the error that cannot pass through the trait object.
struct Part<T, E> {
    inner: T,
    error: Option<E>,
}

impl<T, E> Part<T, E> {
    fn new(inner: T) -> Self {
        Self { inner, error: None }
    }

    fn keep<V>(&mut self, result: Result<V, E>) -> Result<V, Failure> {
        result.map_err(|error| {
            self.error = Some(error);
            Failure::Parser
        })
    }
}

impl<'de, D: Deserializer<'de>> Source for Part<Option<D>, D::Error> {
    fn deserialize(&mut self, request: Request, sink: &mut dyn Sink) -> Result<(), Failure> {
        let parser = self.inner.take().ok_or(Failure::OutOfOrder)?;
        let visitor = SinkVisitor(sink);
        self.keep(match request {
            Request::Any => parser.deserialize_any(visitor),
            Request::Bool => parser.deserialize_bool(visitor),
            Request::I8 => parser.deserialize_i8(visitor),
            Request::I16 => parser.deserialize_i16(visitor),
            Request::I32 => parser.deserialize_i32(visitor),
            Request::I64 => parser.deserialize_i64(visitor),
            Request::U8 => parser.deserialize_u8(visitor),
            Request::U16 => parser.deserialize_u16(visitor),
            Request::U32 => parser.deserialize_u32(visitor),
            Request::U64 => parser.deserialize_u64(visitor),
            Request::F32 => parser.deserialize_f32(visitor),
            Request::F64 => parser.deserialize_f64(visitor),
            Request::Char => parser.deserialize_char(visitor),
            Request::Str => parser.deserialize_str(visitor),
            Request::String => parser.deserialize_string(visitor),
            Request::Bytes => parser.deserialize_bytes(visitor),
            Request::ByteBuf => parser.deserialize_byte_buf(visitor),
            Request::Option => parser.deserialize_option(visitor),
            Request::Unit => parser.deserialize_unit(visitor),
            Request::Seq => parser.deserialize_seq(visitor),
            Request::Map => parser.deserialize_map(visitor),
            Request::Identifier => parser.deserialize_identifier(visitor),
            Request::IgnoredAny => parser.deserialize_ignored_any(visitor),
            Request::UnitStruct(name) => parser.deserialize_unit_struct(name, visitor),
            Request::NewtypeStruct(name) => parser.deserialize_newtype_struct(name, visitor),
            Request::Tuple(len) => parser.deserialize_tuple(len, visitor),
            Request::Struct(name, fields) => parser.deserialize_struct(name, fields, visitor),
            Request::Enum(name, variants) => parser.deserialize_enum(name, variants, visitor),
        })
    }
}

struct ErasedSeed<'a>(Seed<'a>);

impl<'de> DeserializeSeed<'de> for ErasedSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        erase(deserializer, self.0)
    }
}

struct Elements<A>(A);

impl<'de, A: SeqAccess<'de>> Items for Part<Elements<A>, A::Error> {
    fn next(&mut self, seed: Seed<'_>) -> Result<(), Failure> {
        let result = self.inner.0.next_element_seed(ErasedSeed(seed));
        self.keep(result).map(drop)
    }
}

struct Entries<A>(A);

impl<'de, A: MapAccess<'de>> Items for Part<Entries<A>, A::Error> {
    fn next(&mut self, seed: Seed<'_>) -> Result<(), Failure> {
        let result = self.inner.0.next_key_seed(ErasedSeed(seed));
        self.keep(result).map(drop)
    }

    fn value(&mut self, seed: Seed<'_>) -> Result<(), Failure> {
        let result = self.inner.0.next_value_seed(ErasedSeed(seed));
        self.keep(result)
    }
}

/// Reading the name gives access to the content.
struct Variant<A, C> {
    name: Option<A>,
    content: Option<C>,
}

impl<'de, A: EnumAccess<'de>> Items for Part<Variant<A, A::Variant>, A::Error> {
    fn next(&mut self, seed: Seed<'_>) -> Result<(), Failure> {
        let name = self.inner.name.take().ok_or(Failure::OutOfOrder)?;
        let ((), content) = self.keep(name.variant_seed(ErasedSeed(seed)))?;
        self.inner.content = Some(content);
        Ok(())
    }

    fn value(&mut self, seed: Seed<'_>) -> Result<(), Failure> {
        let content = self.inner.content.take().ok_or(Failure::OutOfOrder)?;
        self.keep(content.newtype_variant_seed(ErasedSeed(seed)))
    }

    fn unit(&mut self) -> Result<(), Failure> {
        let content = self.inner.content.take().ok_or(Failure::OutOfOrder)?;
        self.keep(content.unit_variant())
    }
}

struct SinkVisitor<'a>(&'a mut dyn Sink);

impl SinkVisitor<'_> {
    fn scalar<E: de::Error>(self, found: Found<'_>) -> Result<(), E> {
        self.0.visit(found).map_err(|failure| failure.restore(None))
    }
}

// serde forwards the narrower numbers, characters and owned values to these methods.
impl<'de> Visitor<'de> for SinkVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.scalar(Found::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.scalar(Found::Signed(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.scalar(Found::Unsigned(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.scalar(Found::Float(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.scalar(Found::Str(value))
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<(), E> {
        self.scalar(Found::Bytes(value))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.scalar(Found::None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.scalar(Found::Unit)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        erase(inner, &mut |source| self.0.visit(Found::Some(source)))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        erase(inner, &mut |source| self.0.visit(Found::Newtype(source)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut part = Part::new(Elements(access));
        self.0.visit(Found::Seq(&mut part)).map_err(|failure| failure.restore(part.error))
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut part = Part::new(Entries(access));
        self.0.visit(Found::Map(&mut part)).map_err(|failure| failure.restore(part.error))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut part = Part::new(Variant { name: Some(access), content: None::<A::Variant> });
        self.0.visit(Found::Enum(&mut part)).map_err(|failure| failure.restore(part.error))
    }
}
