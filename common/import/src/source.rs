//! Tracks which keys of a source document a converter has used, so that nothing is lost silently.
//!
//! A converter reads the document through [`Node`]s. A value counts as used only once it has been read successfully,
//! or ignored on purpose. [`Source::unused`] returns all other keys, which the converter reports.

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde_json::Value;

use crate::model::scalar;

/// A parsed document and the record of its use.
pub(crate) struct Source {
    root: Value,
    /// The paths of the values that were used, including everything under them.
    used: RefCell<BTreeSet<Vec<String>>>,
    /// The paths of the tables and lists whose children were requested. Each child is accounted for separately.
    opened: RefCell<BTreeSet<Vec<String>>>,
}

/// A position in a [`Source`]. An absent key behaves like null.
#[derive(Clone)]
pub(crate) struct Node<'s> {
    source: &'s Source,
    value: &'s Value,
    path: Vec<String>,
}

impl Source {
    pub fn new(root: Value) -> Self {
        Source {
            root,
            used: RefCell::default(),
            opened: RefCell::default(),
        }
    }

    pub fn root(&self) -> Node<'_> {
        Node {
            source: self,
            value: &self.root,
            path: Vec::new(),
        }
    }

    /// Returns the outermost values that were not used. Null counts as absent.
    pub fn unused(&self) -> Vec<Node<'_>> {
        let mut unused = Vec::new();
        let mut pending = vec![self.root()];
        while let Some(node) = pending.pop() {
            if !node.exists() || self.used.borrow().contains(&node.path) {
                continue;
            }
            if self.opened.borrow().contains(&node.path) {
                pending.extend(node.children().into_iter().rev());
            } else {
                unused.push(node);
            }
        }
        unused
    }
}

impl<'s> Node<'s> {
    fn child(&self, key: &str, value: &'s Value) -> Node<'s> {
        Node {
            source: self.source,
            value,
            path: self.path.iter().cloned().chain([key.to_owned()]).collect(),
        }
    }

    fn children(&self) -> Vec<Node<'s>> {
        match self.value {
            Value::Object(table) => table
                .iter()
                .map(|(key, value)| self.child(key, value))
                .collect(),
            Value::Array(items) => items
                .iter()
                .enumerate()
                .map(|(n, value)| self.child(&n.to_string(), value))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn open(&self) {
        self.source.opened.borrow_mut().insert(self.path.clone());
    }

    /// Returns the keys and list indexes that lead to this value.
    pub fn path(&self) -> &[String] {
        &self.path
    }

    /// Returns the last key of the path.
    pub fn key(&self) -> &str {
        self.path.last().map_or("", String::as_str)
    }

    pub fn exists(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns the value without marking it as used.
    pub fn peek(&self) -> &'s Value {
        self.value
    }

    /// Returns the value of a key of this table.
    pub fn get(&self, key: &str) -> Node<'s> {
        if self.value.is_object() {
            self.open();
        }
        self.child(key, self.value.get(key).unwrap_or(&Value::Null))
    }

    /// Returns the values of this table. Each has its [`Node::key`].
    pub fn entries(&self) -> Vec<Node<'s>> {
        if !self.value.is_object() {
            return Vec::new();
        }
        self.open();
        self.children()
    }

    /// Returns the items of this list. Any other value is treated as a list of one item.
    pub fn items(&self) -> Vec<Node<'s>> {
        match self.value {
            Value::Null => Vec::new(),
            Value::Array(_) => {
                self.open();
                self.children()
            }
            _ => vec![self.clone()],
        }
    }

    /// Marks the value and everything under it as used: it was converted, was reported, or needs no equivalent.
    pub fn mark_used(&self) {
        self.source.used.borrow_mut().insert(self.path.clone());
    }

    /// Converts the text of a string, number or boolean. The value counts as used only if `convert` accepts it.
    pub fn read<T>(&self, convert: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        convert(&scalar(self.value)?).inspect(|_| self.mark_used())
    }

    pub fn text(&self) -> Option<String> {
        self.read(|text| Some(text.to_owned()))
    }

    pub fn parse<T: std::str::FromStr>(&self) -> Option<T> {
        self.read(|text| text.parse().ok())
    }

    /// Returns whether the value is one of `texts`, and marks it as used if so.
    pub fn accept(&self, texts: &[&str]) -> bool {
        self.read(|text| {
            texts
                .iter()
                .any(|known| known.eq_ignore_ascii_case(text))
                .then_some(())
        })
        .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_were_not_read_successfully_are_unused() {
        let source = Source::new(serde_json::json!({
            "a": { "read": 1, "invalid": "x", "unknown": { "deep": 1 }, "null": null },
            "list": [{ "x": 1, "y": 2 }], "ignored": { "deep": 1 }, "scalar": 1,
        }));
        let root = source.root();
        assert_eq!(
            (
                root.get("a").get("read").parse::<u8>(),
                root.get("a").get("invalid").parse::<u8>()
            ),
            (Some(1), None)
        );
        assert!(
            root.get("list").items()[0].get("x").accept(&["1"])
                && !root.get("scalar").get("key").exists()
        );
        root.get("ignored").mark_used();
        let unused: Vec<String> = source
            .unused()
            .iter()
            .map(|node| node.path().join("."))
            .collect();
        assert_eq!(unused, ["a.invalid", "a.unknown", "list.0.y", "scalar"]);
    }
}
