//! The ingress request metrics. Each series is labelled with the server that counted it, so an unreachable server leaves
//! a gap in its own series instead of lowering a sum.

use optimus_common::routing::RequestCounts;

use super::{Kind, Labels, SeriesWriter, TooManySeries};
use crate::metric_registry::MetricDescription;
use crate::telemetry::requests::{RequestCounters, bucket_bound_ms};

const REQUESTS: &str = "optimus_ingress_requests_total";
const REQUESTS_HELP: &str =
    "HTTP requests served by the ingress, by status class. Sum the rates over `server`.";
const DURATION: &str = "optimus_ingress_request_duration_seconds";
const DURATION_HELP: &str = "Time from the ingress receiving a request to the response headers.";
const LABELS: [&str; 4] = ["server", "project", "environment", "workload"];
const STATUS_LABEL: &str = "status";
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

pub(super) fn describe() -> [MetricDescription; 2] {
    let metric = |name: &str, help: &str, kind: Kind, extra: Option<&str>| MetricDescription {
        name: name.to_owned(),
        kind: kind.as_str(),
        labels: LABELS.into_iter().chain(extra).map(str::to_owned).collect(),
        help: help.to_owned(),
    };
    [
        metric(REQUESTS, REQUESTS_HELP, Kind::Counter, Some(STATUS_LABEL)),
        metric(DURATION, DURATION_HELP, Kind::Histogram, None),
    ]
}

pub(super) fn render(
    out: &mut SeriesWriter<'_>,
    servers: &[RequestCounters],
) -> Result<(), TooManySeries> {
    let ids: Vec<String> = servers
        .iter()
        .map(|counters| counters.server.to_string())
        .collect();
    let mut rows: Vec<(Labels<'_>, &RequestCounts)> = Vec::new();
    for (id, counters) in ids.iter().zip(servers) {
        for (key, counts) in counters
            .workloads
            .iter()
            .filter(|(key, _)| (out.query.can_see)(key))
        {
            let values = [
                id.as_str(),
                key.project.as_str(),
                key.environment.as_str(),
                key.workload.as_str(),
            ];
            rows.push((LABELS.into_iter().zip(values).collect(), counts));
        }
    }
    out.begin_family(REQUESTS, REQUESTS_HELP, &Kind::Counter);
    for (labels, counts) in &rows {
        for (class, count) in STATUS_CLASSES.into_iter().zip(counts.statuses) {
            out.write(
                REQUESTS,
                &with_label(labels, STATUS_LABEL, class),
                count as f64,
                None,
            )?;
        }
    }
    out.begin_family(DURATION, DURATION_HELP, &Kind::Histogram);
    let [bucket_name, sum_name, count_name] =
        ["bucket", "sum", "count"].map(|suffix| format!("{DURATION}_{suffix}"));
    for (labels, counts) in &rows {
        let mut cumulative = 0.0;
        for (bucket, count) in counts.latency.iter().enumerate() {
            cumulative += *count as f64;
            let bound = bucket_bound_ms(bucket)
                .map_or_else(|| "+Inf".to_owned(), |millis| (millis / 1e3).to_string());
            out.write(
                &bucket_name,
                &with_label(labels, "le", &bound),
                cumulative,
                None,
            )?;
        }
        out.write(&sum_name, labels, counts.latency_sum_us as f64 / 1e6, None)?;
        out.write(&count_name, labels, cumulative, None)?;
    }
    Ok(())
}

fn with_label<'a>(labels: &Labels<'a>, name: &'a str, value: &'a str) -> Labels<'a> {
    labels.iter().copied().chain([(name, value)]).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use optimus_common::{Name, Timestamp, WorkloadKey};
    use optimus_core::state::State;

    use super::super::Selector;
    use super::*;

    #[test]
    fn requests_are_a_counter_and_a_cumulative_histogram() {
        let name = |text: &str| Name::new(text).unwrap();
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("web"),
        };
        let mut counts = RequestCounts::default();
        counts.record(200, Duration::from_micros(500));
        counts.record(503, Duration::from_millis(3));
        let counters = RequestCounters {
            server: 2,
            started_at: Timestamp(0),
            workloads: [(key, counts)].into(),
        };
        let selectors = [
            r#"{status="5xx"}"#,
            r#"{le=~"0.002|0.004|.Inf"}"#,
            r#"{__name__=~".*_(sum|count)"}"#,
        ];
        let selectors = selectors.map(|text| Selector::parse(text).unwrap());
        let text = super::super::tests::render_all(
            &State::default(),
            &[],
            &[counters],
            Duration::ZERO,
            &selectors,
        )
        .unwrap();
        let text = text.replace(
            r#"server="2",project="shop",environment="prod",workload="web""#,
            "..",
        );
        let lines: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with("# HELP"))
            .collect();
        let expected = [
            "# TYPE optimus_ingress_requests_total counter",
            r#"optimus_ingress_requests_total{..,status="5xx"} 1"#,
            "# TYPE optimus_ingress_request_duration_seconds histogram",
            r#"optimus_ingress_request_duration_seconds_bucket{..,le="0.002"} 1"#,
            r#"optimus_ingress_request_duration_seconds_bucket{..,le="0.004"} 2"#,
            r#"optimus_ingress_request_duration_seconds_bucket{..,le="+Inf"} 2"#,
            "optimus_ingress_request_duration_seconds_sum{..} 0.0035",
            "optimus_ingress_request_duration_seconds_count{..} 2",
        ];
        assert_eq!(lines, expected);
    }
}
