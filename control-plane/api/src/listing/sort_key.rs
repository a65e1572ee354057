//! Extracts the field that a list is sorted by, without serializing the whole object. Serving one page reads this field
//! from each of possibly thousands of items.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};
use serde::{Deserialize, Serialize};
use serde_json::Error;

/// A sortable value. Missing values sort first, followed by booleans, numbers and strings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum SortKey {
    Nothing,
    Truth(bool),
    Number(f64),
    Text(Cow<'static, str>),
}

impl Eq for SortKey {}

impl Ord for SortKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |leaf: &SortKey| match leaf {
            SortKey::Nothing => 0,
            SortKey::Truth(_) => 1,
            SortKey::Number(_) => 2,
            SortKey::Text(_) => 3,
        };
        match (self, other) {
            (SortKey::Truth(a), SortKey::Truth(b)) => a.cmp(b),
            (SortKey::Number(a), SortKey::Number(b)) => a.total_cmp(b),
            (SortKey::Text(a), SortKey::Text(b)) => a.cmp(b),
            _ => rank(self).cmp(&rank(other)),
        }
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Returns the value at `path` in `item`. Lists and objects have no order and yield `Nothing`.
pub(crate) fn extract_sort_key<T: Serialize>(item: &T, path: &[String]) -> Result<SortKey, Error> {
    item.serialize(PathSerializer(path))
}

/// A serializer that follows the remaining segments of a field path.
struct PathSerializer<'a>(&'a [String]);

impl<'a> PathSerializer<'a> {
    fn end(self, leaf: impl FnOnce() -> SortKey) -> Result<SortKey, Error> {
        Ok(if self.0.is_empty() {
            leaf()
        } else {
            SortKey::Nothing
        })
    }

    /// Returns the serializer for the rest of the path, if `name` is the next segment.
    fn descend(&self, name: &str) -> Option<PathSerializer<'a>> {
        self.0
            .split_first()
            .filter(|(next, _)| *next == name)
            .map(|(_, rest)| PathSerializer(rest))
    }

    fn fields(self) -> Fields<'a> {
        Fields {
            remaining: Some(self),
            next: None,
            found: SortKey::Nothing,
        }
    }
}

macro_rules! numbers {
    ($($name:ident: $type:ty),+) => {
        $(fn $name(self, value: $type) -> Result<SortKey, Error> {
            self.end(|| SortKey::Number(value as f64))
        })+
    };
}

impl<'a> Serializer for PathSerializer<'a> {
    type Ok = SortKey;
    type Error = Error;
    type SerializeSeq = SkipSequence;
    type SerializeTuple = SkipSequence;
    type SerializeTupleStruct = SkipSequence;
    type SerializeTupleVariant = SkipSequence;
    type SerializeMap = Fields<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    fn serialize_f32(self, value: f32) -> Result<SortKey, Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<SortKey, Error> {
        // JSON cannot represent NaN or infinity.
        self.end(|| {
            if value.is_finite() {
                SortKey::Number(value)
            } else {
                SortKey::Nothing
            }
        })
    }

    fn serialize_bool(self, value: bool) -> Result<SortKey, Error> {
        self.end(|| SortKey::Truth(value))
    }

    fn serialize_char(self, value: char) -> Result<SortKey, Error> {
        self.end(|| SortKey::Text(value.to_string().into()))
    }

    fn serialize_str(self, value: &str) -> Result<SortKey, Error> {
        self.end(|| SortKey::Text(value.to_owned().into()))
    }

    fn serialize_bytes(self, _: &[u8]) -> Result<SortKey, Error> {
        Ok(SortKey::Nothing)
    }

    fn serialize_none(self) -> Result<SortKey, Error> {
        Ok(SortKey::Nothing)
    }

    fn serialize_some<T: ?Sized + Serialize>(self, value: &T) -> Result<SortKey, Error> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<SortKey, Error> {
        Ok(SortKey::Nothing)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<SortKey, Error> {
        Ok(SortKey::Nothing)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<SortKey, Error> {
        self.end(|| SortKey::Text(variant.into()))
    }

    fn serialize_newtype_struct<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<SortKey, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<SortKey, Error> {
        self.descend(variant)
            .map_or(Ok(SortKey::Nothing), |remaining| value.serialize(remaining))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<SkipSequence, Error> {
        Ok(SkipSequence)
    }

    fn serialize_tuple(self, _: usize) -> Result<SkipSequence, Error> {
        Ok(SkipSequence)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<SkipSequence, Error> {
        Ok(SkipSequence)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<SkipSequence, Error> {
        Ok(SkipSequence)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Fields<'a>, Error> {
        Ok(self.fields())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Fields<'a>, Error> {
        Ok(self.fields())
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a>, Error> {
        Ok(Fields {
            remaining: self.descend(variant),
            next: None,
            found: SortKey::Nothing,
        })
    }
}

/// Searches the fields of a struct or map for the next path segment.
struct Fields<'a> {
    /// `None` if the path does not lead into this object.
    remaining: Option<PathSerializer<'a>>,
    /// The remaining path for the next map value, if its key matched.
    next: Option<PathSerializer<'a>>,
    found: SortKey,
}

impl Fields<'_> {
    fn field<T: ?Sized + Serialize>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        if let Some(remaining) = self
            .remaining
            .as_ref()
            .and_then(|remaining| remaining.descend(name))
        {
            self.found = value.serialize(remaining)?;
        }
        Ok(())
    }
}

impl SerializeMap for Fields<'_> {
    type Ok = SortKey;
    type Error = Error;

    fn serialize_key<T: ?Sized + Serialize>(&mut self, key: &T) -> Result<(), Error> {
        self.next = match key.serialize(PathSerializer(&[]))? {
            SortKey::Text(name) => self
                .remaining
                .as_ref()
                .and_then(|remaining| remaining.descend(&name)),
            _ => None,
        };
        Ok(())
    }

    fn serialize_value<T: ?Sized + Serialize>(&mut self, value: &T) -> Result<(), Error> {
        if let Some(remaining) = self.next.take() {
            self.found = value.serialize(remaining)?;
        }
        Ok(())
    }

    fn end(self) -> Result<SortKey, Error> {
        Ok(self.found)
    }
}

macro_rules! structs {
    ($($of:ident),+) => {
        $(impl $of for Fields<'_> {
            type Ok = SortKey;
            type Error = Error;

            fn serialize_field<T: ?Sized + Serialize>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
                self.field(name, value)
            }

            fn end(self) -> Result<SortKey, Error> {
                Ok(self.found)
            }
        })+
    };
}

structs!(SerializeStruct, SerializeStructVariant);

/// Skips a sequence, since sequences have no order.
struct SkipSequence;

macro_rules! skip_sequences {
    ($($of:ident $each:ident),+) => {
        $(impl $of for SkipSequence {
            type Ok = SortKey;
            type Error = Error;

            fn $each<T: ?Sized + Serialize>(&mut self, _: &T) -> Result<(), Error> {
                Ok(())
            }

            fn end(self) -> Result<SortKey, Error> {
                Ok(SortKey::Nothing)
            }
        })+
    };
}

skip_sequences!(SerializeSeq serialize_element, SerializeTuple serialize_element);
skip_sequences!(SerializeTupleStruct serialize_field, SerializeTupleVariant serialize_field);

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::Value;

    use super::*;

    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Kind {
        Plain,
        With(Inner),
        Spelt { n: i8 },
        Two(u8, u8),
    }

    #[derive(Serialize)]
    struct Inner {
        text: String,
        float: f32,
    }

    #[derive(Serialize)]
    struct Item {
        kind: Kind,
        more: Vec<Kind>,
        #[serde(flatten)]
        inner: Inner,
        labels: BTreeMap<&'static str, Option<u64>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        none: Option<bool>,
        yes: bool,
    }

    fn item(kind: Kind) -> Item {
        let inner = || Inner {
            text: "t".into(),
            float: 0.5,
        };
        let labels = BTreeMap::from([("a", Some(7)), ("b", None)]);
        Item {
            kind,
            more: vec![Kind::With(inner())],
            inner: inner(),
            labels,
            none: None,
            yes: true,
        }
    }

    #[test]
    fn extracted_key_matches_full_serialization() {
        const PATHS: &str = "kind kind.with kind.with.text kind.spelt.n kind.two more more.with text float labels labels.a labels.b none \
            yes yes.x nothing";
        let kinds = [
            Kind::Plain,
            Kind::With(Inner {
                text: "in".into(),
                float: 1.0,
            }),
            Kind::Spelt { n: -1 },
            Kind::Two(1, 2),
        ];
        for item in kinds.map(item) {
            let whole = serde_json::to_value(&item).unwrap();
            for path in PATHS.split(' ') {
                let path: Vec<String> = path.split('.').map(str::to_owned).collect();
                let expected = match path.iter().try_fold(&whole, |value, name| value.get(name)) {
                    Some(Value::Bool(is)) => SortKey::Truth(*is),
                    Some(Value::Number(number)) => SortKey::Number(number.as_f64().unwrap()),
                    Some(Value::String(text)) => SortKey::Text(text.clone().into()),
                    _ => SortKey::Nothing,
                };
                assert_eq!(
                    extract_sort_key(&item, &path).unwrap(),
                    expected,
                    "{path:?} of {whole}"
                );
                assert_eq!(
                    extract_sort_key(&whole, &path).unwrap(),
                    expected,
                    "{path:?} of {whole} as a value"
                );
                // The key must survive a round trip through a page token.
                assert_eq!(
                    serde_json::from_str::<SortKey>(&serde_json::to_string(&expected).unwrap())
                        .unwrap(),
                    expected
                );
            }
        }
    }
}
