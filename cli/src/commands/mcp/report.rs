//! Converts the output of a command to a tool result of bounded size.

use serde_json::{Value, json};

use super::tools::{Output, Tool};
use crate::ui::error::Exit;

/// Maximum size of `data`, as JSON.
const DATA_MAX: usize = 40_000;
/// Maximum size of `messages`.
const MESSAGES_MAX: usize = 6_000;
/// The limits of the first attempt to shorten data that is too large. Each further attempt lowers them.
const ITEMS_MAX: usize = 512;
const TEXT_MAX: usize = 4_000;
const TEXT_MIN: usize = 500;

const FAILED: &str = "failed";

pub struct Report {
    outcome: &'static str,
    data: Value,
    /// The command's standard error: progress, warnings and the error.
    messages: String,
    /// Whether the end of `data` is its newest part, which is then the part to keep.
    keeps_end: bool,
}

impl Report {
    pub fn ok(data: Value) -> Self {
        Report {
            outcome: "ok",
            data,
            messages: String::new(),
            keeps_end: false,
        }
    }

    pub fn failed(messages: String) -> Self {
        Report {
            outcome: FAILED,
            messages,
            ..Report::ok(Value::Null)
        }
    }

    pub fn of_command(tool: &Tool, code: Option<i32>, stdout: &str, stderr: &str) -> Self {
        let documents = serde_json::Deserializer::from_str(stdout).into_iter();
        let mut documents: Vec<Value> = match documents.collect() {
            Ok(documents) => documents,
            Err(error) => {
                return Report::failed(format!(
                    "{stderr}cannot read the command's output: {error}"
                ));
            }
        };
        let keeps_end = matches!(tool.output, Output::Lines | Output::Logs);
        let mut data = if keeps_end {
            Value::Array(documents)
        } else {
            documents.pop().unwrap_or_default()
        };
        compact(&mut data, tool.output);
        let is = |exit: Exit| code == Some(exit as i32);
        let has_problems = match tool.output {
            Output::Overview => is(Exit::Ok) && data["problems"] != json!([]),
            Output::Findings => is(Exit::Failed) && !data.is_null(),
            _ => false,
        };
        let outcome = if tool.changes && is(Exit::TimedOut) {
            "in_progress"
        } else if has_problems {
            "problems_found"
        } else if is(Exit::Ok) {
            "ok"
        } else {
            FAILED
        };
        Report {
            outcome,
            data,
            messages: stderr.to_owned(),
            keeps_end,
        }
    }

    /// Returns whether this is a status without any workload.
    pub fn has_no_workloads(&self) -> bool {
        self.data["workloads"] == json!([])
    }

    pub fn is_error(&self) -> bool {
        self.outcome == FAILED
    }

    pub fn into_json(mut self) -> Value {
        let mut cuts = Vec::new();
        if let Some(items) = fit(&mut self.data, self.keeps_end) {
            let end = if self.keeps_end { "last" } else { "first" };
            cuts.push(format!(
                "`data` was too large: lists keep at most their {end} {items} items, and a text that was cut ends in `…`. Narrow the request."
            ));
        }
        let start = self
            .messages
            .ceil_char_boundary(self.messages.len().saturating_sub(MESSAGES_MAX));
        if start > 0 {
            cuts.push("The start of `messages` was cut.".to_owned());
        }
        let mut result = json!({
            "outcome": self.outcome,
            "truncated": !cuts.is_empty(),
            "messages": self.messages[start..].trim_end(),
            "data": self.data,
        });
        if !cuts.is_empty() {
            result["truncation"] = cuts.join(" ").into();
        }
        result
    }
}

/// Removes the parts of a command's output that would crowd out the rest.
fn compact(data: &mut Value, output: Output) {
    match output {
        Output::Overview => remove_fields(data.get_mut("workloads"), &["spec"]),
        Output::Logs => {
            let Some(lines) = data.as_array_mut() else {
                return;
            };
            // `messages` reports the gaps, and is not cut with the oldest lines.
            lines.retain(|line| line.get("gap").is_none());
            if lines.iter().any(|line| line.get("id").is_some()) {
                remove_fields(Some(data), &["id", "allocation", "fields"]);
            }
        }
        Output::Errors => {
            let groups = data["groups"].as_array().map_or(&[][..], Vec::as_slice);
            if groups.iter().any(|group| group["id"] != groups[0]["id"]) {
                remove_fields(data.get_mut("groups"), &["sample", "sample_id"]);
            }
        }
        Output::Document | Output::Findings | Output::Lines | Output::Reference => {}
    }
}

/// Removes fields from each object of a list.
fn remove_fields(list: Option<&mut Value>, names: &[&str]) {
    let items = list.and_then(Value::as_array_mut).into_iter().flatten();
    for item in items.filter_map(Value::as_object_mut) {
        item.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Shortens `data` to [`DATA_MAX`]. Returns the limit on list items, if anything had to be cut.
fn fit(data: &mut Value, keeps_end: bool) -> Option<usize> {
    let mut limit = None;
    while data.to_string().len() > DATA_MAX {
        let items = match limit {
            None => ITEMS_MAX,
            Some(0) => {
                *data = Value::Null;
                break;
            }
            Some(items) => items * 3 / 4,
        };
        shorten(
            data,
            items,
            (items * 100).clamp(TEXT_MIN, TEXT_MAX),
            keeps_end,
        );
        limit = Some(items);
    }
    limit
}

fn shorten(value: &mut Value, items_max: usize, text_max: usize, keeps_end: bool) {
    let recurse = |inner: &mut Value| shorten(inner, items_max, text_max, keeps_end);
    match value {
        Value::String(text) if text.len() > text_max => {
            text.truncate(text.floor_char_boundary(text_max - '…'.len_utf8()));
            text.push('…');
        }
        Value::Array(items) => {
            if keeps_end {
                items.drain(..items.len().saturating_sub(items_max));
            }
            items.truncate(items_max);
            items.iter_mut().for_each(recurse);
        }
        Value::Object(fields) => fields.values_mut().for_each(recurse),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_result_is_bounded_and_reports_the_cut() {
        let wide: serde_json::Map<_, _> = (0..20_000).map(|n| (n.to_string(), json!(n))).collect();
        for data in [
            json!("é".repeat(DATA_MAX)),
            json!({ "items": vec!["x".repeat(900); 900] }),
            json!(wide),
        ] {
            let result = Report::ok(data).into_json();
            assert!(result["data"].to_string().len() <= DATA_MAX);
            assert_eq!(result["truncated"], true);
        }
        let result = Report::failed(format!("{}the error", "é".repeat(MESSAGES_MAX))).into_json();
        assert!(
            result["messages"]
                .as_str()
                .is_some_and(|text| text.len() <= MESSAGES_MAX && text.ends_with("the error"))
        );
        assert_eq!(result["truncated"], true);
        assert_eq!(Report::ok(json!([1, 2])).into_json()["truncated"], false);
    }
}
