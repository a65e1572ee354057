//! `optimus top WORKLOAD` and `optimus top --node NODE --since`: show the history of a workload or node.

use optimus_api_types::history::{GaugeHistory, GaugeSeries};
use optimus_common::Span;

use crate::client::Session;
use crate::ui::error::Failure;

const SPARKLINE_WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Shows the history of the workload or node whose API path is `path`.
pub async fn show(session: &Session, path: &str, since: Span) -> Result<(), Failure> {
    let query = [("from", since.to_string())];
    let history: GaugeHistory = session
        .client
        .get(
            &format!("{path}/history"),
            &query,
            "cannot read the history",
        )
        .await?
        .value;
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(&history)?;
        return Ok(());
    }
    let rows: Vec<_> = history.series.iter().filter_map(format_row).collect();
    if rows.is_empty() {
        terminal.note(&format!("no metrics were recorded in the last {since}"));
    } else {
        terminal.table(&["METRIC", "MEAN", "PEAK", "TREND"], rows)?;
    }
    Ok(())
}

/// Returns `None` if the series has no value.
fn format_row(series: &GaugeSeries) -> Option<Vec<String>> {
    let gauge = series.metric;
    let peak = series.max.iter().flatten().copied().reduce(f64::max)?;
    Some(vec![
        gauge.to_string(),
        gauge.format(mean(&series.mean)?),
        gauge.format(peak),
        sparkline(&series.mean),
    ])
}

fn mean(values: &[Option<f64>]) -> Option<f64> {
    let count = values.iter().flatten().count();
    (count > 0).then(|| values.iter().flatten().sum::<f64>() / count as f64)
}

/// Draws the values from zero to their maximum. A dot marks a time without data.
fn sparkline(values: &[Option<f64>]) -> String {
    let columns: Vec<_> = values
        .chunks(values.len().div_ceil(SPARKLINE_WIDTH).max(1))
        .map(mean)
        .collect();
    let top = columns
        .iter()
        .flatten()
        .copied()
        .fold(f64::MIN_POSITIVE, f64::max);
    let bar = |value: f64| BARS[(value / top * (BARS.len() - 1) as f64).round() as usize];
    columns
        .into_iter()
        .map(|value| value.map_or('·', bar))
        .collect()
}

#[cfg(test)]
mod tests {
    use optimus_common::gauge::Gauge;

    use super::*;

    #[test]
    fn row_has_mean_peak_and_trend() {
        let series = |mean: Vec<Option<f64>>| {
            let max = mean
                .iter()
                .map(|value| value.map(|value| value + 5.0))
                .collect();
            GaugeSeries {
                metric: Gauge::CpuPercent,
                unit: Gauge::CpuPercent.unit(),
                mean,
                max,
            }
        };
        let row = format_row(&series(vec![None, Some(0.0), Some(20.0), Some(70.0)]));
        assert_eq!(
            row.unwrap_or_default(),
            ["cpu_percent", "30%", "75%", "·▁▃█"]
        );
        assert_eq!(format_row(&series(vec![None])), None);
        assert_eq!(sparkline(&[Some(0.0); 721]), "▁".repeat(29));
    }
}
