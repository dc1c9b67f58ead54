//! The side of the trait objects that faces the type being filled. Only this code is instantiated for each type.

use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::{Failure, Found, Items, Request, Seed, Sink, Source};

/// Makes a [`Deserializer`] of a [`Source`].
pub(in crate::config) struct Reader<'a>(pub &'a mut dyn Source);

impl Reader<'_> {
    fn ask<'de, V: Visitor<'de>>(self, request: Request, visitor: V) -> Result<V::Value, Failure> {
        let mut slot = Slot { visitor: Some(visitor), value: None };
        self.0.deserialize(request, &mut slot)?;
        slot.value.ok_or(Failure::OutOfOrder)
    }
}

macro_rules! requests {
    ($($method:ident($($argument:ident: $kind:ty),*) => $request:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, Failure> {
            self.ask($request, visitor)
        }
    )*};
}

type Name = &'static str;

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = Failure;

    requests! {
        deserialize_any() => Request::Any,
        deserialize_bool() => Request::Bool,
        deserialize_i8() => Request::I8,
        deserialize_i16() => Request::I16,
        deserialize_i32() => Request::I32,
        deserialize_i64() => Request::I64,
        deserialize_u8() => Request::U8,
        deserialize_u16() => Request::U16,
        deserialize_u32() => Request::U32,
        deserialize_u64() => Request::U64,
        deserialize_f32() => Request::F32,
        deserialize_f64() => Request::F64,
        deserialize_char() => Request::Char,
        deserialize_str() => Request::Str,
        deserialize_string() => Request::String,
        deserialize_bytes() => Request::Bytes,
        deserialize_byte_buf() => Request::ByteBuf,
        deserialize_option() => Request::Option,
        deserialize_unit() => Request::Unit,
        deserialize_seq() => Request::Seq,
        deserialize_map() => Request::Map,
        deserialize_identifier() => Request::Identifier,
        deserialize_ignored_any() => Request::IgnoredAny,
        deserialize_unit_struct(name: Name) => Request::UnitStruct(name),
        deserialize_newtype_struct(name: Name) => Request::NewtypeStruct(name),
        deserialize_tuple(len: usize) => Request::Tuple(len),
        deserialize_tuple_struct(_name: Name, len: usize) => Request::Tuple(len),
        deserialize_struct(name: Name, fields: &'static [Name]) => Request::Struct(name, fields),
        deserialize_enum(name: Name, variants: &'static [Name]) => Request::Enum(name, variants),
    }
}

/// A visitor, and then its value.
struct Slot<V, T> {
    visitor: Option<V>,
    value: Option<T>,
}

impl<'de, V: Visitor<'de>> Sink for Slot<V, V::Value> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.as_ref().map_or(Ok(()), |visitor| visitor.expecting(f))
    }

    fn visit(&mut self, found: Found<'_>) -> Result<(), Failure> {
        let visitor = self.visitor.take().ok_or(Failure::OutOfOrder)?;
        self.value = Some(match found {
            Found::Bool(value) => visitor.visit_bool(value),
            Found::Signed(value) => visitor.visit_i64(value),
            Found::Unsigned(value) => visitor.visit_u64(value),
            Found::Float(value) => visitor.visit_f64(value),
            Found::Str(value) => visitor.visit_str(value),
            Found::Bytes(value) => visitor.visit_bytes(value),
            Found::None => visitor.visit_none(),
            Found::Unit => visitor.visit_unit(),
            Found::Some(source) => visitor.visit_some(Reader(source)),
            Found::Newtype(source) => visitor.visit_newtype_struct(Reader(source)),
            Found::Seq(items) => visitor.visit_seq(Access(items)),
            Found::Map(items) => visitor.visit_map(Access(items)),
            Found::Enum(items) => visitor.visit_enum(Access(items)),
        }?);
        Ok(())
    }
}

/// What `seed` makes of the value that `step` offers it, if there is one.
fn read<'de, S: DeserializeSeed<'de>>(
    seed: S,
    step: &mut dyn FnMut(Seed<'_>) -> Result<(), Failure>,
) -> Result<Option<S::Value>, Failure> {
    let mut seed = Some(seed);
    let mut value = None;
    step(&mut |source| {
        let seed = seed.take().ok_or(Failure::OutOfOrder)?;
        value = Some(seed.deserialize(Reader(source))?);
        Ok(())
    })?;
    Ok(value)
}

struct Access<'a>(&'a mut dyn Items);

impl Access<'_> {
    fn item<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Failure> {
        read(seed, &mut |seed| self.0.next(seed))
    }

    fn value<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Failure> {
        read(seed, &mut |seed| self.0.value(seed))?.ok_or(Failure::OutOfOrder)
    }
}

impl<'de> SeqAccess<'de> for Access<'_> {
    type Error = Failure;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Failure> {
        self.item(seed)
    }
}

impl<'de> MapAccess<'de> for Access<'_> {
    type Error = Failure;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Failure> {
        self.item(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Failure> {
        self.value(seed)
    }
}

impl<'de> EnumAccess<'de> for Access<'_> {
    type Error = Failure;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(
        mut self,
        seed: S,
    ) -> Result<(S::Value, Self), Failure> {
        let name = self.item(seed)?.ok_or(Failure::OutOfOrder)?;
        Ok((name, self))
    }
}

/// In YAML, the content of a variant is an ordinary sequence or map.
struct Content<V>(Request, V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for Content<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, content: D) -> Result<V::Value, D::Error> {
        match self.0 {
            Request::Tuple(len) => content.deserialize_tuple(len, self.1),
            _ => content.deserialize_map(self.1),
        }
    }
}

impl<'de> VariantAccess<'de> for Access<'_> {
    type Error = Failure;

    fn unit_variant(self) -> Result<(), Failure> {
        self.0.unit()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        mut self,
        seed: S,
    ) -> Result<S::Value, Failure> {
        self.value(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(
        mut self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Failure> {
        self.value(Content(Request::Tuple(len), visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        mut self,
        _fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Failure> {
        self.value(Content(Request::Map, visitor))
    }
}
