//! Serializes selected fields of an object without paying for the others. A list with thousands of items is usually
//! filtered on only one or two fields.

use serde::ser::{Serialize, SerializeMap, SerializeStruct, Serializer};
use serde_json::value::Serializer as Whole;
use serde_json::{Error, Map, Value};

/// Serializes only the fields of `item` that are listed in `names`. A value that is not an object is serialized in
/// full.
pub(crate) fn project_fields<T: Serialize>(item: &T, names: &[&str]) -> Result<Value, Error> {
    item.serialize(ProjectionSerializer {
        names,
        selected: Map::new(),
        name: None,
    })
}

struct ProjectionSerializer<'a> {
    names: &'a [&'a str],
    selected: Map<String, Value>,
    /// Key of the next map value, if that value is selected.
    name: Option<String>,
}

macro_rules! whole {
    ($($name:ident($($arg:ident: $type:ty),*) -> $ok:ty;)+) => {
        $(fn $name(self, $($arg: $type),*) -> Result<$ok, Error> {
            Whole.$name($($arg),*)
        })+
    };
}

impl Serializer for ProjectionSerializer<'_> {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = <Whole as Serializer>::SerializeSeq;
    type SerializeTuple = <Whole as Serializer>::SerializeTuple;
    type SerializeTupleStruct = <Whole as Serializer>::SerializeTupleStruct;
    type SerializeTupleVariant = <Whole as Serializer>::SerializeTupleVariant;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = <Whole as Serializer>::SerializeStructVariant;

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_some<T: ?Sized + Serialize>(self, value: &T) -> Result<Value, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Value, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: ?Sized + Serialize>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Value, Error> {
        Whole.serialize_newtype_variant(name, index, variant, value)
    }

    whole! {
        serialize_bool(value: bool) -> Value;
        serialize_i8(value: i8) -> Value;
        serialize_i16(value: i16) -> Value;
        serialize_i32(value: i32) -> Value;
        serialize_i64(value: i64) -> Value;
        serialize_u8(value: u8) -> Value;
        serialize_u16(value: u16) -> Value;
        serialize_u32(value: u32) -> Value;
        serialize_u64(value: u64) -> Value;
        serialize_f32(value: f32) -> Value;
        serialize_f64(value: f64) -> Value;
        serialize_char(value: char) -> Value;
        serialize_str(value: &str) -> Value;
        serialize_bytes(value: &[u8]) -> Value;
        serialize_none() -> Value;
        serialize_unit() -> Value;
        serialize_unit_struct(name: &'static str) -> Value;
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str) -> Value;
        serialize_seq(len: Option<usize>) -> Self::SerializeSeq;
        serialize_tuple(len: usize) -> Self::SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> Self::SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> Self::SerializeTupleVariant;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> Self::SerializeStructVariant;
    }
}

impl SerializeMap for ProjectionSerializer<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<T: ?Sized + Serialize>(&mut self, key: &T) -> Result<(), Error> {
        self.name = match key.serialize(Whole)? {
            Value::String(name) if self.names.contains(&&*name) => Some(name),
            _ => None,
        };
        Ok(())
    }

    fn serialize_value<T: ?Sized + Serialize>(&mut self, value: &T) -> Result<(), Error> {
        if let Some(name) = self.name.take() {
            self.selected.insert(name, value.serialize(Whole)?);
        }
        Ok(())
    }

    fn end(self) -> Result<Value, Error> {
        Ok(Value::Object(self.selected))
    }
}

impl SerializeStruct for ProjectionSerializer<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: ?Sized + Serialize>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        if self.names.contains(&name) {
            self.selected
                .insert(name.to_owned(), value.serialize(Whole)?);
        }
        Ok(())
    }

    fn end(self) -> Result<Value, Error> {
        Ok(Value::Object(self.selected))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use serde::Serialize;
    use serde_json::json;

    use super::*;

    #[derive(Serialize)]
    struct Inner {
        b: Vec<u32>,
        c: Option<&'static str>,
    }

    #[derive(Serialize)]
    struct Item {
        #[serde(flatten)]
        inner: Inner,
        d: Arc<Inner>,
        #[serde(skip_serializing_if = "Option::is_none")]
        e: Option<u8>,
    }

    #[test]
    fn projection_matches_full_serialization() {
        let inner = || Inner {
            b: vec![1, 2],
            c: None,
        };
        let item = Item {
            inner: inner(),
            d: Arc::new(inner()),
            e: None,
        };
        let whole = serde_json::to_value(&item).unwrap();
        assert_eq!(project_fields(&item, &["b", "c", "d", "e"]).unwrap(), whole);
        assert_eq!(
            project_fields(&whole, &["b", "c", "d", "e"]).unwrap(),
            whole
        );
        assert_eq!(
            project_fields(&Some(&item), &["d"]).unwrap(),
            json!({"d": whole["d"]})
        );
        assert_eq!(
            project_fields(&inner(), &["c", "x"]).unwrap(),
            json!({"c": null})
        );
        assert_eq!(project_fields(&item, &[]).unwrap(), json!({}));
        assert_eq!(
            project_fields(&["b"], &[]).unwrap(),
            json!(["b"]),
            "a value that is not an object is serialized in full"
        );
    }
}
