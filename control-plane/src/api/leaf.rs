//! Extracts the field that a list is sorted by, without serializing the whole object. Serving one page reads this field
//! from each of possibly thousands of items.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple, SerializeTupleStruct, SerializeTupleVariant,
    Serializer,
};
use serde::{Deserialize, Serialize};
use serde_json::Error;

/// A sortable value. Missing values sort first, followed by booleans, numbers and strings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Leaf {
    Nothing,
    Truth(bool),
    Number(f64),
    Text(Cow<'static, str>),
}

impl Eq for Leaf {}

impl Ord for Leaf {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |leaf: &Leaf| match leaf {
            Leaf::Nothing => 0,
            Leaf::Truth(_) => 1,
            Leaf::Number(_) => 2,
            Leaf::Text(_) => 3,
        };
        match (self, other) {
            (Leaf::Truth(a), Leaf::Truth(b)) => a.cmp(b),
            (Leaf::Number(a), Leaf::Number(b)) => a.total_cmp(b),
            (Leaf::Text(a), Leaf::Text(b)) => a.cmp(b),
            _ => rank(self).cmp(&rank(other)),
        }
    }
}

impl PartialOrd for Leaf {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Returns the value at `path` in `item`. Lists and objects have no order and yield `Nothing`.
pub(crate) fn leaf<T: Serialize>(item: &T, path: &[String]) -> Result<Leaf, Error> {
    item.serialize(Way(path))
}

/// A serializer that follows the remaining segments of a field path.
struct Way<'a>(&'a [String]);

impl<'a> Way<'a> {
    fn end(self, leaf: impl FnOnce() -> Leaf) -> Result<Leaf, Error> {
        Ok(if self.0.is_empty() { leaf() } else { Leaf::Nothing })
    }

    /// Returns the serializer for the rest of the path, if `name` is the next segment.
    fn past(&self, name: &str) -> Option<Way<'a>> {
        self.0.split_first().filter(|(next, _)| *next == name).map(|(_, rest)| Way(rest))
    }

    fn fields(self) -> Fields<'a> {
        Fields { way: Some(self), next: None, found: Leaf::Nothing }
    }
}

macro_rules! numbers {
    ($($name:ident: $type:ty),+) => {
        $(fn $name(self, value: $type) -> Result<Leaf, Error> {
            self.end(|| Leaf::Number(value as f64))
        })+
    };
}

impl<'a> Serializer for Way<'a> {
    type Ok = Leaf;
    type Error = Error;
    type SerializeSeq = Passed;
    type SerializeTuple = Passed;
    type SerializeTupleStruct = Passed;
    type SerializeTupleVariant = Passed;
    type SerializeMap = Fields<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    fn serialize_f32(self, value: f32) -> Result<Leaf, Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<Leaf, Error> {
        // JSON cannot represent NaN or infinity.
        self.end(|| if value.is_finite() { Leaf::Number(value) } else { Leaf::Nothing })
    }

    fn serialize_bool(self, value: bool) -> Result<Leaf, Error> {
        self.end(|| Leaf::Truth(value))
    }

    fn serialize_char(self, value: char) -> Result<Leaf, Error> {
        self.end(|| Leaf::Text(value.to_string().into()))
    }

    fn serialize_str(self, value: &str) -> Result<Leaf, Error> {
        self.end(|| Leaf::Text(value.to_owned().into()))
    }

    fn serialize_bytes(self, _: &[u8]) -> Result<Leaf, Error> {
        Ok(Leaf::Nothing)
    }

    fn serialize_none(self) -> Result<Leaf, Error> {
        Ok(Leaf::Nothing)
    }

    fn serialize_some<T: ?Sized + Serialize>(self, value: &T) -> Result<Leaf, Error> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<Leaf, Error> {
        Ok(Leaf::Nothing)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Leaf, Error> {
        Ok(Leaf::Nothing)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<Leaf, Error> {
        self.end(|| Leaf::Text(variant.into()))
    }

    fn serialize_newtype_struct<T: ?Sized + Serialize>(self, _: &'static str, value: &T) -> Result<Leaf, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Leaf, Error> {
        self.past(variant).map_or(Ok(Leaf::Nothing), |way| value.serialize(way))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Passed, Error> {
        Ok(Passed)
    }

    fn serialize_tuple(self, _: usize) -> Result<Passed, Error> {
        Ok(Passed)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Passed, Error> {
        Ok(Passed)
    }

    fn serialize_tuple_variant(self, _: &'static str, _: u32, _: &'static str, _: usize) -> Result<Passed, Error> {
        Ok(Passed)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Fields<'a>, Error> {
        Ok(self.fields())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Fields<'a>, Error> {
        Ok(self.fields())
    }

    fn serialize_struct_variant(self, _: &'static str, _: u32, variant: &'static str, _: usize) -> Result<Fields<'a>, Error> {
        Ok(Fields { way: self.past(variant), next: None, found: Leaf::Nothing })
    }
}

/// Searches the fields of a struct or map for the next path segment.
struct Fields<'a> {
    /// `None` if the path does not lead into this object.
    way: Option<Way<'a>>,
    /// The remaining path for the next map value, if its key matched.
    next: Option<Way<'a>>,
    found: Leaf,
}

impl Fields<'_> {
    fn field<T: ?Sized + Serialize>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        if let Some(way) = self.way.as_ref().and_then(|way| way.past(name)) {
            self.found = value.serialize(way)?;
        }
        Ok(())
    }
}

impl SerializeMap for Fields<'_> {
    type Ok = Leaf;
    type Error = Error;

    fn serialize_key<T: ?Sized + Serialize>(&mut self, key: &T) -> Result<(), Error> {
        self.next = match key.serialize(Way(&[]))? {
            Leaf::Text(name) => self.way.as_ref().and_then(|way| way.past(&name)),
            _ => None,
        };
        Ok(())
    }

    fn serialize_value<T: ?Sized + Serialize>(&mut self, value: &T) -> Result<(), Error> {
        if let Some(way) = self.next.take() {
            self.found = value.serialize(way)?;
        }
        Ok(())
    }

    fn end(self) -> Result<Leaf, Error> {
        Ok(self.found)
    }
}

macro_rules! structs {
    ($($of:ident),+) => {
        $(impl $of for Fields<'_> {
            type Ok = Leaf;
            type Error = Error;

            fn serialize_field<T: ?Sized + Serialize>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
                self.field(name, value)
            }

            fn end(self) -> Result<Leaf, Error> {
                Ok(self.found)
            }
        })+
    };
}

structs!(SerializeStruct, SerializeStructVariant);

/// Skips a sequence, since sequences have no order.
struct Passed;

macro_rules! passed {
    ($($of:ident $each:ident),+) => {
        $(impl $of for Passed {
            type Ok = Leaf;
            type Error = Error;

            fn $each<T: ?Sized + Serialize>(&mut self, _: &T) -> Result<(), Error> {
                Ok(())
            }

            fn end(self) -> Result<Leaf, Error> {
                Ok(Leaf::Nothing)
            }
        })+
    };
}

passed!(SerializeSeq serialize_element, SerializeTuple serialize_element);
passed!(SerializeTupleStruct serialize_field, SerializeTupleVariant serialize_field);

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
        let inner = || Inner { text: "t".into(), float: 0.5 };
        let labels = BTreeMap::from([("a", Some(7)), ("b", None)]);
        Item { kind, more: vec![Kind::With(inner())], inner: inner(), labels, none: None, yes: true }
    }

    #[test]
    fn a_leaf_is_what_the_whole_says_there() {
        const PATHS: &str = "kind kind.with kind.with.text kind.spelt.n kind.two more more.with text float labels labels.a labels.b none \
            yes yes.x nothing";
        let kinds = [Kind::Plain, Kind::With(Inner { text: "in".into(), float: 1.0 }), Kind::Spelt { n: -1 }, Kind::Two(1, 2)];
        for item in kinds.map(item) {
            let whole = serde_json::to_value(&item).unwrap();
            for path in PATHS.split(' ') {
                let path: Vec<String> = path.split('.').map(str::to_owned).collect();
                let there = match path.iter().try_fold(&whole, |value, name| value.get(name)) {
                    Some(Value::Bool(is)) => Leaf::Truth(*is),
                    Some(Value::Number(number)) => Leaf::Number(number.as_f64().unwrap()),
                    Some(Value::String(text)) => Leaf::Text(text.clone().into()),
                    _ => Leaf::Nothing,
                };
                assert_eq!(leaf(&item, &path).unwrap(), there, "{path:?} of {whole}");
                assert_eq!(leaf(&whole, &path).unwrap(), there, "{path:?} of {whole} as a value");
                // The key must survive a round trip through a page token.
                assert_eq!(serde_json::from_str::<Leaf>(&serde_json::to_string(&there).unwrap()).unwrap(), there);
            }
        }
    }
}
