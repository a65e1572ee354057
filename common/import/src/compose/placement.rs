//! Converts Swarm's `deploy.placement` to constraints and spread.

use optimus_common::spec::placement::architecture;
use optimus_common::spec::{Constraint, Spread};

use super::project::{Project, Service};
use crate::model::Severity;

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) {
    let placement = service.node.get("deploy").get("placement");
    for item in placement.get("constraints").items() {
        match item.read(constraint) {
            Some(rule) => service.push("constraints", rule),
            None if item
                .peek()
                .as_str()
                .is_some_and(|text| text.contains("node.role")) =>
            {
                project.report_as(
                    Severity::Detail,
                    &item,
                    "skipped, because nodes have no roles; use a node label",
                );
            }
            None => project.report(
                &item,
                "skipped, because it has no equivalent; set `constraints` in `x-optimus`",
            ),
        }
    }
    for item in placement.get("preferences").items() {
        let spread = item
            .get("spread")
            .read(|name| attribute(name).filter(|attribute| attribute.parse::<Spread>().is_ok()));
        if let Some(spread) = spread {
            service.push("spread", spread);
        }
    }
}

/// Converts `ATTRIBUTE == VALUE` or `ATTRIBUTE != VALUE`.
fn constraint(text: &str) -> Option<String> {
    let (operator, (name, value)) = [("==", "="), ("!=", "!=")]
        .into_iter()
        .find_map(|(swarm, ours)| Some((ours, text.split_once(swarm)?)))?;
    let attribute = attribute(name.trim())?;
    let value = match attribute.as_str() {
        "arch" => architecture(value.trim()),
        _ => value.trim(),
    };
    let rule = format!("{attribute} {operator} {value}");
    rule.parse::<Constraint>().is_ok().then_some(rule)
}

fn attribute(name: &str) -> Option<String> {
    match name {
        "node.hostname" => Some("node.name".into()),
        "node.platform.arch" => Some("arch".into()),
        "node.platform.os" => Some("kernel.name".into()),
        _ => name
            .strip_prefix("node.labels.")
            .map(|label| format!("label.{label}")),
    }
}
