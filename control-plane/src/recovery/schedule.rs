//! Scheduled exports. The leader writes them and keeps the newest few.

use std::path::PathBuf;
use std::sync::Arc;

use optimus_common::disk::Disk;
use optimus_common::{Span, Timestamp};
use prometheus::{IntCounterVec, IntGaugeVec, Opts};

use super::crypt::EncryptionKey;
use super::export::{self, ExportHeader};
use super::file_format;
use crate::metric_registry::Registry;
use crate::store::Store;

/// Minimum interval between exports.
pub const EVERY_MIN: Span = Span::secs(10);

/// Settings for scheduled exports.
#[derive(Debug, Clone)]
pub struct ScheduleOptions {
    pub dir: PathBuf,
    pub encryption_key: EncryptionKey,
    pub every: Span,
    /// Number of exports kept per server; at least one.
    pub keep: usize,
}

/// A server's disaster recovery settings.
#[derive(Debug, Clone, Default)]
pub struct RecoveryOptions {
    pub schedule: Option<ScheduleOptions>,
    pub archive: Option<super::archiver::ArchiveOptions>,
}

/// Prometheus metrics of the export task or the archive task.
#[derive(Clone)]
pub struct RecoveryMetrics {
    file_type: &'static str,
    written_at: IntGaugeVec,
    index: IntGaugeVec,
    failures: IntCounterVec,
}

impl RecoveryMetrics {
    /// Registers the metrics, and returns the handles for exports and for the archive.
    pub fn register(registry: &Registry) -> (Self, Self) {
        let gauge = |name: &str, help: &str| {
            IntGaugeVec::new(Opts::new(name, help), &["what"]).expect("the name is well-formed")
        };
        let at = gauge(
            "optimus_rescue_written_seconds",
            "When a file was last written (Unix time), by file type.",
        );
        let index = gauge(
            "optimus_rescue_index",
            "Log index up to which files were written, by file type.",
        );
        let failures = Opts::new(
            "optimus_rescue_failures_total",
            "Failed file writes, by file type.",
        );
        let failures = IntCounterVec::new(failures, &["what"]).expect("the name is well-formed");
        for collector in [
            Box::new(at.clone()) as Box<dyn prometheus::core::Collector>,
            Box::new(index.clone()),
            Box::new(failures.clone()),
        ] {
            // Each server has its own registry, so a second server in the same process does not conflict.
            if let Err(error) = registry.register(collector) {
                tracing::error!(%error, "failed to register the export metrics");
            }
        }
        let for_file_type = |what| RecoveryMetrics {
            file_type: what,
            written_at: at.clone(),
            index: index.clone(),
            failures: failures.clone(),
        };
        (for_file_type("export"), for_file_type("archive"))
    }

    pub(crate) fn record_write(&self, at: Timestamp, index: u64) {
        let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        self.written_at
            .with_label_values(&[self.file_type])
            .set(number(at.0 / 1000));
        self.index
            .with_label_values(&[self.file_type])
            .set(number(index));
    }

    pub(crate) fn record_failure(&self) {
        self.failures.with_label_values(&[self.file_type]).inc();
    }
}

/// Parses the log index and time from a scheduled export's file name.
fn parse(name: &str) -> Option<(u64, Timestamp)> {
    let (index, at) = name
        .strip_prefix("export-")?
        .strip_suffix(".age")?
        .split_once('-')?;
    Some((index.parse().ok()?, Timestamp(at.parse().ok()?)))
}

/// Whether an export is due, given the time of the newest one.
pub(crate) fn is_due(newest: Option<Timestamp>, every: Span, now: Timestamp) -> bool {
    // Use the absolute difference, so that setting the clock back does not stop exports.
    newest.is_none_or(|newest| now.0.abs_diff(newest.0) >= every.0)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ScheduleError {
    #[error("failed to read the export directory")]
    Disk(#[source] std::io::Error),
    #[error(transparent)]
    Put(#[from] file_format::WriteFileError),
    #[error("the export's disk I/O task did not finish")]
    Lost,
}

/// One server's scheduled exports.
#[derive(Clone)]
pub struct Schedule {
    pub store: Store,
    pub disk: Arc<dyn Disk>,
    pub encryption_key: EncryptionKey,
    pub every: Span,
    pub keep: usize,
    pub metrics: RecoveryMetrics,
}

impl Schedule {
    /// Writes an export if one is due. Returns whether it did.
    pub(crate) async fn step(&self) -> Result<bool, ScheduleError> {
        let now = self.store.env.clock.now();
        let disk = self.disk.clone();
        let lock = self.encryption_key.clone();
        let every = self.every;
        let keep = self.keep.max(1);
        let Some((head, state)) = ExportHeader::capture(&self.store) else {
            return Ok(false);
        };
        let index = head.covered_index;
        let work = move || -> Result<bool, ScheduleError> {
            let list_exports = || -> std::io::Result<Vec<(u64, Timestamp, String)>> {
                let mut all: Vec<_> = disk
                    .list()?
                    .into_iter()
                    .filter_map(|n| parse(&n).map(|(index, at)| (index, at, n)))
                    .collect();
                all.sort();
                Ok(all)
            };
            let newest = list_exports()
                .map_err(ScheduleError::Disk)?
                .iter()
                .map(|(_, at, _)| *at)
                .max();
            if !is_due(newest, every, now) {
                return Ok(false);
            }
            file_format::remove_temp_files(&*disk).map_err(ScheduleError::Disk)?;
            let name = format!("export-{index:020}-{:020}.age", now.0);
            file_format::write_atomic(&*disk, &name, |out| {
                export::write(out, &lock, &head, &state).map(drop)
            })?;
            // Prune only after the new export is complete.
            let all = list_exports().map_err(ScheduleError::Disk)?;
            let surplus = all.len().saturating_sub(keep);
            all[..surplus]
                .iter()
                .try_for_each(|(_, _, name)| disk.remove(name))
                .map_err(ScheduleError::Disk)?;
            Ok(true)
        };
        let wrote = tokio::task::spawn_blocking(work)
            .await
            .map_err(|_| ScheduleError::Lost)??;
        if wrote {
            self.metrics.record_write(now, index);
            tracing::info!(index, "wrote a scheduled export");
        }
        Ok(wrote)
    }
}
