//! The disk usage of a node, by category.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Name, WorkloadKey};

/// Maximum number of entries in a report. The smallest are merged into one for each category.
pub const DISK_ENTRIES_MAX: usize = 200;

/// The use of the file system that holds an agent's data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskUsage {
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The space that Optimus and the container engine use, the largest entry first.
    pub entries: Vec<DiskEntry>,
    /// Whether the time limit ended the measurement, so that some entries are too small.
    pub partial: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskEntry {
    pub category: DiskCategory,
    /// `PROJECT/ENVIRONMENT/NAME` of a volume or a workload, `PROJECT/ENVIRONMENT` of a repository, or a description
    /// without a slash.
    pub name: String,
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskCategory {
    Volumes,
    Wal,
    Backups,
    /// The data that in-place restores have replaced.
    PreviousData,
    /// The files that running replicas have written outside their volumes, by workload.
    Replicas,
    Artifacts,
    Images,
    Caches,
    Logs,
    /// The state of the agent and the server, and metrics.
    State,
}

/// A server's request to an agent about its disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskTask {
    Measure,
    /// Deletes the caches, artifacts and images that are not in use, and the previous data of these workloads. The
    /// answer is the usage afterwards.
    Prune {
        previous_data: Vec<WorkloadKey>,
    },
    /// The answer has an entry, without a size, for each of these volumes that has files. It is named like the volume.
    FindVolumes {
        project: Name,
        environment: Name,
        names: Vec<Name>,
    },
}

impl DiskCategory {
    pub fn label(self) -> &'static str {
        match self {
            DiskCategory::Volumes => "volumes",
            DiskCategory::Wal => "WAL",
            DiskCategory::Backups => "backups",
            DiskCategory::PreviousData => "previous data",
            DiskCategory::Replicas => "files of replicas",
            DiskCategory::Artifacts => "artifacts",
            DiskCategory::Images => "images",
            DiskCategory::Caches => "caches",
            DiskCategory::Logs => "logs",
            DiskCategory::State => "state",
        }
    }
}

impl DiskUsage {
    /// Merges the entries that `is_merged` selects into one for each category, and sorts all by size.
    pub fn merge_entries(&mut self, is_merged: impl Fn(usize, &DiskEntry) -> bool) {
        let mut merged: Vec<DiskEntry> = Vec::new();
        let mut kept = Vec::new();
        for (index, entry) in self.entries.drain(..).enumerate() {
            if !is_merged(index, &entry) {
                kept.push(entry);
            } else if let Some(sum) = merged.iter_mut().find(|sum| sum.category == entry.category) {
                sum.bytes += entry.bytes;
            } else {
                let name = "others".to_owned();
                merged.push(DiskEntry { name, ..entry });
            }
        }
        kept.extend(merged);
        kept.sort_by_key(|entry| std::cmp::Reverse(entry.bytes));
        self.entries = kept;
    }
}
