//! Lists the firing alerts for `--json`.

use optimus_api_types::alerts::Alert;
use optimus_api_types::v1::Page;

use crate::client::Session;

/// Returns the most severe alerts that are firing and not silenced.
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
