//! Explains a detection result to the user: each decision, its evidence and the line that overrides it.

use std::fmt::Write as _;

use optimus_common::spec::build::{BuildPlan, CacheLocation, Tool};

use super::quoting::{command_line, quoted};
use super::{Decision, Detected, Port};

pub(super) fn port(port: Port, because: &str) -> Decision {
    let (value, change) = match port {
        Port::Given => ("auto".to_owned(), "port = 8080".to_owned()),
        Port::Fixed(port) => (port.to_string(), format!("port = {port}")),
        Port::None => ("none".to_owned(), "port = \"auto\"".to_owned()),
    };
    Decision {
        what: "port".into(),
        value,
        because: because.into(),
        change: Some(change),
    }
}

/// Example version constraints for tools that have none yet.
const EXAMPLES: [(&str, &str); 6] = [
    ("go", ">= 1.24"),
    ("java", ">= 21"),
    ("node", ">= 22"),
    ("php", ">= 8.3"),
    ("python", ">= 3.12"),
    ("ruby", ">= 3.3"),
];

fn tool(tool: &Tool) -> Decision {
    let Tool {
        name,
        version,
        why,
        at_run: _,
    } = tool;
    let example = EXAMPLES
        .iter()
        .find(|(known, _)| known == name)
        .map(|(_, version)| *version);
    let example = version.as_deref().or(example);
    Decision {
        what: name.clone(),
        value: version.clone().unwrap_or_else(|| "any version".into()),
        because: why.clone(),
        change: example.map(|version| format!("build = {{ tools = [\"{name} {version}\"] }}")),
    }
}

/// Formats a plan's steps as the value of `build`.
pub(super) fn steps(build: &BuildPlan) -> String {
    // A package manager is also fetched for a user's own steps.
    let steps = build
        .steps
        .iter()
        .filter(|step| super::fetch::fetched_tool(step).is_none());
    let lines: Vec<String> = steps.map(|step| quoted(&command_line(&step.run))).collect();
    format!("[{}]", lines.join(", "))
}

/// Returns all decisions in execution order.
pub(super) fn in_order(found: &Detected) -> Vec<Decision> {
    let build = &found.build;
    let is_step = |decision: &&Decision| build.steps.iter().any(|step| step.name == decision.what);
    let mut all: Vec<Decision> = found
        .decisions
        .iter()
        .filter(|d| d.what == "language")
        .cloned()
        .collect();
    all.extend(build.tools.iter().map(tool));
    all.extend(found.decisions.iter().filter(is_step).cloned());
    if let Some(last) = all.last_mut().filter(|_| !build.steps.is_empty()) {
        last.change = Some(format!("build = {}", steps(build)));
    }
    all.extend(
        found
            .decisions
            .iter()
            .filter(|d| d.what != "language" && !is_step(d))
            .cloned(),
    );
    if !build.caches.is_empty() {
        let at = |at: &CacheLocation| match at {
            CacheLocation::Home(path) => format!("~/{path}"),
            CacheLocation::Source(path) => path.clone(),
        };
        let value: Vec<String> = build.caches.iter().map(|cache| at(&cache.at)).collect();
        let mut keyed: Vec<&str> = Vec::new();
        for file in build.caches.iter().flat_map(|cache| &cache.key) {
            if !keyed.contains(&file.as_str()) {
                keyed.push(file);
            }
        }
        let because = if keyed.is_empty() {
            "reused between builds".to_owned()
        } else {
            format!(
                "reinstalled when one of these files changes: {}",
                keyed.join(", ")
            )
        };
        let change = Some("build = { caches = false }".into());
        all.push(Decision {
            what: "caches".into(),
            value: value.join(", "),
            because,
            change,
        });
    }
    all
}

/// Renders the output of `optimus init --explain`.
pub fn explain(found: &Detected) -> String {
    let all = &found.decisions;
    let width = all
        .iter()
        .map(|decision| decision.what.len())
        .max()
        .unwrap_or(0);
    let mut text = format!("Detected {}.\n\n", found.title);
    for Decision {
        what,
        value,
        because,
        change,
    } in all
    {
        let _ = writeln!(text, "{what:width$}  {value}");
        let _ = writeln!(text, "{:width$}    because: {because}", "");
        if let Some(change) = change {
            let _ = writeln!(text, "{:width$}    change:  {change}", "");
        }
    }
    let notes: Vec<String> = (found.notes.iter().cloned())
        .chain(found.volume_notes())
        .collect();
    if !notes.is_empty() {
        text.push('\n');
        for note in notes {
            let _ = writeln!(text, "note: {note}");
        }
    }
    text
}
