//! Generates `docs/reference/metrics.md` from a running server's registry. `UPDATE_EXPECT=1` rewrites the page.

use std::fs;

use optimus_control_plane::federation;
use optimus_control_plane::metric_registry::MetricDescription;
use optimus_control_plane::recovery::schedule::RecoveryMetrics;

use crate::support::start;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/metrics.md"
);

fn table(mut metrics: Vec<MetricDescription>) -> String {
    metrics.sort_by(|a, b| a.name.cmp(&b.name));
    let mut table = "| Metric | Type | Labels | Description |\n|---|---|---|---|\n".to_owned();
    for MetricDescription {
        name,
        kind,
        labels,
        help,
    } in metrics
    {
        let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
        table += &format!(
            "| `{name}` | {kind} | {} | {} |\n",
            labels.join(", "),
            help.replace('|', "\\|")
        );
    }
    table
}

#[tokio::test]
async fn reference_page_metrics_is_current() {
    let server = start().await;
    // The API registers its metrics while it starts, so wait for its first response.
    assert_eq!(server.get("/metrics").await.status, 200);
    // A real server also runs the disaster recovery tasks.
    RecoveryMetrics::register(server.metrics.registry());
    let page = format!(
        "<!-- Generated from the metric definitions by scripts/fix. Do not edit. -->\n\n\
         # Metrics reference\n\n\
         Servers expose these Prometheus metrics on the API port. [Monitoring](../operations/monitoring.md) shows how to scrape them.\n\
         A metric with labels appears only once it has a value.\n\n\
         ## Server metrics\n\n\
         Each server returns its own metrics on `/metrics`.\n\n{}\n\
         ## Node and replica metrics\n\n\
         Any server returns the resource usage of the whole cluster on `/federate`. The `allocation` label is the replica's name.\n\
         A series is omitted if the node's kernel or the workload's driver does not measure it.\n\
         `optimus_scrape_*` describes the replicas that have [application metrics](../operations/monitoring.md#application-metrics).\n\n{}",
        table(server.metrics.registry().describe()),
        table(federation::describe()),
    );
    for row in [
        "`optimus_backup_copies_missing` | gauge | `workload`, `to` |",
        "`optimus_streams_ended_total` | counter | `why` |",
    ] {
        assert!(
            page.contains(row),
            "a metric without samples is missing: {row}"
        );
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(PAGE, &page).unwrap();
    }
    assert!(
        fs::read_to_string(PAGE).is_ok_and(|stored| stored == page),
        "docs/reference/metrics.md is out of date; run scripts/fix"
    );
}
