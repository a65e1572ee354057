//! Shows the hazards that hold a change.

use optimus_api_types::v1::{Hazard, HazardName};

use super::change_report::warn;
use super::output::Terminal;
use super::remote_text::{escaped_line, plain_text};

pub fn evidence(hazard: &Hazard) -> impl Iterator<Item = String> {
    (hazard.evidence.iter()).map(|line| escaped_line(line.reveal()))
}

/// Says in a preview what would hold the change.
pub fn announce(terminal: &Terminal, hazards: &[Hazard]) {
    for hazard in hazards {
        warn(
            terminal,
            &plain_text(&format!("this change would be held for {hazard}")),
        );
        evidence(hazard).for_each(|line| terminal.note(&format!("  {line}")));
        terminal.note(&format!(
            "  hint: {}",
            next_step(std::slice::from_ref(hazard))
        ));
    }
}

pub fn next_step(hazards: &[Hazard]) -> String {
    let remedy = plain_text(hazards.first().map_or("", |hazard| &hazard.remedy));
    let names = HazardName::join(&Hazard::names(hazards));
    format!("{remedy}; or go ahead with `--accept {names}`")
}
