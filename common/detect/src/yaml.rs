//! Parses YAML with anchors, merge keys and Compose's `!reset` and `!override` tags.
//!
//! Every scalar except null stays text, because interpolation comes first and `22:22` or `1.10` must not change.

use std::collections::BTreeMap;

use optimus_common::text::find_invisible;
use serde_json::{Map, Value, json};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// The key under which a mapping lists its keys that replace, instead of extend, those of earlier files.
pub const REPLACED_KEYS: &str = "\0replaced";
/// Maximum size of a file's data after aliases are expanded.
const EXPANDED_MAX: usize = 16 << 20;
/// The size that each value counts for, in addition to its text.
const VALUE_SIZE: usize = 32;
const DEPTH_MAX: usize = 64;

struct Reader<'t> {
    events: std::vec::IntoIter<(Event<'t>, usize)>,
    /// The value and expanded size of each anchor.
    anchors: BTreeMap<usize, (Value, usize)>,
    size: usize,
    line: usize,
}

/// Returns the documents of a file.
///
/// # Errors
/// Returns the line and the cause of a syntax error.
pub fn parse(text: &str) -> Result<Vec<Value>, String> {
    if let Some(cause) = invisible_cause(text) {
        return Err(cause);
    }
    let events = Parser::new_from_str(text)
        .map(|event| event.map(|(event, span)| (event, span.start.line())));
    let events = events
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?;
    let mut reader = Reader {
        events: events.into_iter(),
        anchors: BTreeMap::new(),
        size: 0,
        line: 1,
    };
    let mut documents = Vec::new();
    while let Some((document, _)) = reader
        .value(0)
        .map_err(|cause| format!("line {}: {cause}", reader.line))?
    {
        documents.push(document);
    }
    Ok(documents)
}

/// Names an invisible character that changes the structure of a file. In an indent or after a colon it is not always a
/// syntax error, so this compares the structure with and without it.
fn invisible_cause(text: &str) -> Option<String> {
    let text = text.trim_start_matches('\u{feff}');
    find_invisible(text)?;
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    // Returns the structure with the first `kept` lines as they are, or `None` after a syntax error.
    let structure = |kept: usize| {
        let mut text = lines[..kept].concat();
        for c in lines[kept..].iter().flat_map(|line| line.chars()) {
            match find_invisible(c.encode_utf8(&mut [0; 4])) {
                None => text.push(c),
                Some(_) if c.is_whitespace() => text.push(' '),
                Some(_) => {}
            }
        }
        let kinds = Parser::new_from_str(&text).map(|event| match event.ok()?.0 {
            Event::MappingStart { .. } => Some("{"),
            Event::SequenceStart { .. } => Some("["),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => Some("]"),
            Event::Scalar { .. } | Event::Alias { .. } => Some("."),
            _ => Some(""),
        });
        kinds.collect::<Option<String>>()
    };
    let intended = structure(0)?;
    let suspects: Vec<(usize, String)> = (1..)
        .zip(&lines)
        .filter_map(|(number, line)| Some((number, find_invisible(line)?.1)))
        .collect();
    let first =
        suspects.partition_point(|(number, _)| structure(*number).as_ref() == Some(&intended));
    let (number, name) = suspects.get(first)?;
    Some(format!(
        "line {number} contains {name}; delete this invisible character, or replace it with an ordinary space"
    ))
}

/// Returns the path and the line of each key that is named `under` or is inside such a key.
pub fn key_lines(text: &str, under: &str) -> Vec<(Vec<String>, usize)> {
    enum Open {
        List,
        /// A mapping, with the key whose value comes next.
        Mapping(Option<String>),
    }
    let mut found = Vec::new();
    let mut open: Vec<Open> = Vec::new();
    let events = Parser::new_from_str(text.trim_start_matches('\u{feff}'));
    for (event, span) in events.map_while(Result::ok) {
        match event {
            Event::Scalar { value: key, .. }
                if matches!(open.last(), Some(Open::Mapping(None))) =>
            {
                open.pop();
                open.push(Open::Mapping(Some(key.to_string())));
                let keys = open.iter().filter_map(|level| match level {
                    Open::Mapping(key) => key.as_ref(),
                    Open::List => None,
                });
                if keys.clone().any(|key| key == under) {
                    found.push((keys.cloned().collect(), span.start.line()));
                }
                continue;
            }
            Event::MappingStart { .. } => {
                open.push(Open::Mapping(None));
                continue;
            }
            Event::SequenceStart { .. } => {
                open.push(Open::List);
                continue;
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => _ = open.pop(),
            Event::Scalar { .. } | Event::Alias { .. } => {}
            _ => continue,
        }
        // A value has ended, so its mapping expects a key.
        if let Some(Open::Mapping(key)) = open.last_mut() {
            *key = None;
        }
    }
    found
}

/// Returns the number of nested levels under a value.
pub fn depth_of(value: &Value) -> usize {
    let items = value
        .as_array()
        .into_iter()
        .flatten()
        .chain(value.as_object().into_iter().flat_map(Map::values));
    items.map(|item| 1 + depth_of(item)).max().unwrap_or(0)
}

impl Reader<'_> {
    /// Returns the next value and its tag, or `None` at the end of the enclosing collection.
    fn value(&mut self, depth: usize) -> Result<Option<(Value, String)>, String> {
        let too_deep = || format!("the data is nested more than {DEPTH_MAX} levels deep");
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }
        let size_before = self.size;
        let (value, anchor, tag) = loop {
            let Some((event, line)) = self.events.next() else {
                return Ok(None);
            };
            self.line = line;
            match event {
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return Ok(None),
                Event::Scalar { value: text, .. } if text.contains('\0') => {
                    return Err("a value contains a NUL character".into());
                }
                Event::Scalar {
                    value: text,
                    style,
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    self.size += text.len();
                    let is_plain = matches!(style, ScalarStyle::Plain { .. })
                        && !tag
                            .as_ref()
                            .is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                    let value = match &*text {
                        "" | "~" | "null" | "Null" | "NULL" if is_plain => Value::Null,
                        "True" | "TRUE" | "False" | "FALSE" if is_plain => {
                            json!(text.to_lowercase())
                        }
                        text => json!(text),
                    };
                    break (value, anchor, tag);
                }
                Event::Alias { anchor_id: id, .. } => {
                    let (value, size) = self
                        .anchors
                        .get(&id)
                        .ok_or("an alias refers to a value that contains it")?;
                    if depth + depth_of(value) > DEPTH_MAX {
                        return Err(too_deep());
                    }
                    self.size += size;
                    break (value.clone(), 0, None);
                }
                Event::SequenceStart {
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    let mut items = Vec::new();
                    while let Some((item, _)) = self.value(depth + 1)? {
                        items.push(item);
                    }
                    break (Value::Array(items), anchor, tag);
                }
                Event::MappingStart {
                    anchor_id: anchor,
                    tag,
                    ..
                } => {
                    break (self.mapping(depth + 1)?, anchor, tag);
                }
                _ => {}
            }
        };
        self.size += VALUE_SIZE;
        if self.size > EXPANDED_MAX {
            return Err(format!(
                "the aliases expand to more than {} MiB",
                EXPANDED_MAX >> 20
            ));
        }
        if anchor != 0 {
            self.anchors
                .insert(anchor, (value.clone(), self.size - size_before));
        }
        Ok(Some((
            value,
            tag.map(|tag| tag.suffix().to_owned()).unwrap_or_default(),
        )))
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, String> {
        let mut table = Map::new();
        let mut bases = Vec::new();
        let mut replaced = Vec::new();
        while let Some((key, _)) = self.value(depth)? {
            let Value::String(key) = key else {
                return Err("a key must be text; quote a value that starts with `{`".into());
            };
            if table.contains_key(&key) {
                return Err(format!("the key `{key}` is defined twice"));
            }
            let (value, tag) = self.value(depth)?.unwrap_or_default();
            if tag == "reset" || tag == "override" {
                replaced.push(key.clone());
            }
            match value {
                _ if tag == "reset" => {}
                Value::Array(all) if key == "<<" => bases.extend(all),
                one if key == "<<" => bases.push(one),
                value => _ = table.insert(key, value),
            }
        }
        // Coolify's parser also merges lists: into an empty mapping, or as `NAME=value` items.
        if table.is_empty() && bases.first().is_some_and(Value::is_string) {
            return Ok(Value::Array(bases));
        }
        for base in bases {
            let base = match (base.as_str().and_then(|item| item.split_once('=')), &base) {
                (Some((name, value)), _) => Map::from_iter([(name.to_owned(), json!(value))]),
                (None, Value::Object(base)) => base.clone(),
                _ => return Err("`<<` can only merge mappings".into()),
            };
            for (key, value) in base.into_iter().filter(|(key, _)| !replaced.contains(key)) {
                table.entry(key).or_insert(value);
            }
        }
        if !replaced.is_empty() {
            table.insert(REPLACED_KEYS.into(), json!(replaced));
        }
        Ok(Value::Object(table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_character_is_named_unless_it_is_part_of_a_value() {
        let head = "x-note: 10\u{a0}km # a\u{200b}b\nservices:\n  web:\n";
        for line in [
            "    image:\u{a0}nginx",
            "\u{a0}\u{a0}\u{a0}\u{a0}image: nginx",
        ] {
            for tail in ["", "    user: app\n"] {
                let error = parse(&format!("{head}{line}\n{tail}")).expect_err(line);
                assert!(
                    error.starts_with("line 4 contains a no-break space (U+00A0)"),
                    "{error}"
                );
            }
        }
        assert!(parse(&format!("{head}    command: |\n      \u{a0}a:\u{a0}b\n")).is_ok());
        assert!(parse(&format!("{head}    image: [\n")).is_err_and(|error| !error.contains("U+")));
    }
}
