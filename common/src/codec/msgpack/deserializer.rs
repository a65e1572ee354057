//! Passes tokens to serde's visitors. This code is compiled for every decoded type, so it must stay small.

use rmp::Marker;
use serde::de::value::SeqDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::reader::{MsgpackReadError, Reader, Result, Token};

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = MsgpackReadError;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.token()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::Float(value) => visitor.visit_f64(value),
            Token::Text(text) => visitor.visit_str(text),
            Token::Bytes(bytes) => visitor.visit_bytes(bytes),
            Token::Array(length) => visit_array(self, length, visitor),
            Token::Map(length) => visit_map(self, length, visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool u8 u16 u32 u64 i8 i16 i32 i64 f32 f64 char str string bytes byte_buf unit map ignored_any
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_i128(self.wide_integer()?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u128(self.wide_integer()?.cast_unsigned())
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.token()? {
            Token::Text(name) => visitor.visit_str(name),
            Token::Unsigned(index) => visitor.visit_u64(index),
            other => Err(other.mismatch(&"a field or variant name")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.skip(Marker::Null) {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.token()? {
            Token::Array(length) => visit_array(self, length, visitor),
            Token::Bytes(bytes) => visitor.visit_seq(SeqDeserializer::new(bytes.iter().copied())),
            other => Err(other.mismatch(&"an array")),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        match self.token()? {
            Token::Nil | Token::Array(0) => visitor.visit_unit(),
            other => Err(other.mismatch(&visitor)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: Names,
        visitor: V,
    ) -> Result<V::Value> {
        match self.token()? {
            Token::Map(length) => visit_map(self, length, visitor),
            Token::Array(length) => visit_array(self, length, visitor),
            other => Err(other.mismatch(&visitor)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: Names,
        visitor: V,
    ) -> Result<V::Value> {
        let has_value = self.skip(Marker::FixMap(1));
        visitor.visit_enum(Variant {
            reader: self,
            has_value,
        })
    }
}

fn visit_array<'de, V: Visitor<'de>>(
    reader: &mut Reader<'de>,
    mut unread: usize,
    visitor: V,
) -> Result<V::Value> {
    reader.enter()?;
    let value = visitor.visit_seq(Items {
        reader,
        unread: &mut unread,
    });
    if value.is_ok() {
        reader.leave(unread)?;
    }
    value
}

fn visit_map<'de, V: Visitor<'de>>(
    reader: &mut Reader<'de>,
    mut unread: usize,
    visitor: V,
) -> Result<V::Value> {
    reader.enter()?;
    let value = visitor.visit_map(Items {
        reader,
        unread: &mut unread,
    });
    if value.is_ok() {
        reader.leave(unread)?;
    }
    value
}

/// The elements of an array or the entries of a map.
struct Items<'a, 'de> {
    reader: &'a mut Reader<'de>,
    unread: &'a mut usize,
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = MsgpackReadError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if *self.unread == 0 {
            return Ok(None);
        }
        *self.unread -= 1;
        seed.deserialize(&mut *self.reader).map(Some)
    }

    /// Every item takes at least one byte, so a false length cannot cause a large allocation.
    fn size_hint(&self) -> Option<usize> {
        Some(self.reader.remaining().min(*self.unread))
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = MsgpackReadError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.reader)
    }
}

/// An enum variant: its name alone, or a map from its name to its value.
struct Variant<'a, 'de> {
    reader: &'a mut Reader<'de>,
    has_value: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn value(self) -> Result<&'a mut Reader<'de>> {
        if self.has_value {
            Ok(self.reader)
        } else {
            Err(MsgpackReadError::custom("an enum variant lacks its value"))
        }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = MsgpackReadError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self.reader)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = MsgpackReadError;

    fn unit_variant(self) -> Result<()> {
        if self.has_value {
            <()>::deserialize(self.reader)
        } else {
            Ok(())
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.value()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.value()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value> {
        self.value()?.deserialize_struct("", fields, visitor)
    }
}
