//! Reports firing alerts.

use optimus_api_types::alerts::Alert;
use optimus_api_types::v1::Page;

use crate::client::Session;
use crate::commands::alerts::{format_state, summary};
use crate::ui::error::{Failure, escape_control};

/// Returns the most severe alerts that are firing and not silenced. An older server has none.
pub async fn firing(session: &Session, limit: usize) -> Vec<Alert> {
    let mut query = session.scope.query();
    query.extend([
        (
            "filter",
            r#"state = "firing" AND NOT silenced_until:*"#.to_owned(),
        ),
        ("page_size", limit.to_string()),
    ]);
    let page = session
        .client
        .get::<Page<Alert>>("/v1/alerts", &query, "cannot list the alerts")
        .await;
    page.map(|page| page.value.items).unwrap_or_default()
}

/// Prints at most `limit` firing alerts.
pub async fn print(session: &Session, limit: usize) -> Result<(), Failure> {
    let terminal = session.terminal;
    let paint = session.terminal.stdout_paint();
    let alerts = firing(session, limit + 1).await;
    for alert in alerts.iter().take(limit) {
        let subject = paint.bold(&escape_control(&alert.subject));
        terminal.line(&format!(
            "{subject}: {} alert {} is {}",
            alert.severity,
            alert.rule,
            format_state(alert, paint)
        ))?;
        terminal.paragraph(&format!("  {}", summary(alert)))?;
        terminal.paragraph(&format!(
            "  next step: {}",
            escape_control(&alert.next_step)
        ))?;
    }
    if alerts.len() > limit {
        terminal.line("more alerts are firing: run `optimus alerts`")?;
    }
    if !alerts.is_empty() {
        terminal.line("")?;
    }
    Ok(())
}
