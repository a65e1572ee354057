//! The report of a rehearsal, which runs a release command on a copy of the data before the deploy starts.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::hazard::{Hazard, HazardName, HazardNames};
pub use crate::reason::RehearsalFault;
use crate::text::counted;
use crate::time::{Span, Timestamp};
use crate::workload_text::WorkloadText;

/// Maximum number of names in each list of a report.
pub const NAMES_MAX: usize = 20;

/// What a deploy does after its rehearsal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RehearsalMode {
    /// It continues unless the rehearsal finds a fault.
    #[default]
    Deploy,
    /// It also continues if the current release breaks on the new schema.
    AcceptBreaking,
    /// It ends. The release command is rehearsed even without `release_command.rehearse`.
    Only,
}

impl RehearsalMode {
    pub fn is_default(&self) -> bool {
        *self == RehearsalMode::default()
    }
}

/// What a rehearsal has observed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RehearsalReport {
    /// Why the rehearsal was refused or did not finish.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The time of the copy's data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_at: Option<Timestamp>,
    /// The time until the copy accepted connections.
    pub restore_took: Span,
    pub command_took: Span,
    /// How the release command ended, unless it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command_error: Option<String>,
    /// The longest lock that blocked reads or writes of an existing table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_lock: Option<TableLock>,
    pub lock_limit: Span,
    /// The tables whose files were replaced.
    pub rewritten: Vec<String>,
    /// The tables and columns that were dropped or renamed.
    pub dropped: Vec<String>,
    /// The columns of existing tables that an `INSERT` must now set.
    pub required: Vec<String>,
    /// The tables that rows were deleted from, each with the count.
    pub deleted: Vec<String>,
    pub compatibility: Compatibility,
    /// The last output of the program that failed.
    #[schema(value_type = Vec<String>)]
    pub last_lines: Vec<WorkloadText>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TableLock {
    pub table: String,
    pub held: Span,
    /// Otherwise it blocks only writes.
    pub blocks_reads: bool,
}

/// Whether the current release works on the new schema.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "status", rename_all = "snake_case")]
#[schema(as = SchemaCompatibility)]
pub enum Compatibility {
    /// The access log has no successful GET request, or there is no current release.
    #[default]
    NoPaths,
    /// No path succeeded even before the release command, for example because the release needs another service.
    NoBaseline,
    Works {
        paths: u32,
    },
    /// Of the `paths` that succeeded before the release command, the `failed` ones did not afterwards.
    Breaks {
        paths: u32,
        #[schema(value_type = Vec<String>)]
        failed: Vec<WorkloadText>,
    },
}

impl RehearsalReport {
    /// Returns the report of a rehearsal that was refused or did not finish.
    pub fn not_run(error: impl ToString) -> Self {
        RehearsalReport {
            error: Some(error.to_string()),
            ..RehearsalReport::default()
        }
    }

    pub fn breaks_current_release(&self) -> bool {
        matches!(self.compatibility, Compatibility::Breaks { .. })
    }

    /// Returns whether the schema changed in a way that can break a write, which no GET request would show.
    pub fn may_break_writes(&self) -> bool {
        !(self.dropped.is_empty() && self.required.is_empty())
    }

    /// Returns the findings that a user can accept.
    pub fn hazards(&self) -> Vec<Hazard> {
        let breaks = self.breaks_current_release().then(|| {
            Hazard::new(
                HazardName::BreakingSchema,
                "the current release fails on the new schema, and would do so until the rollout ends",
                "first deploy code that works with both schemas",
            )
        });
        let drops = (!self.dropped.is_empty()).then(|| {
            Hazard::new(
                HazardName::DataChange,
                format!(
                    "the release command drops or renames {}",
                    self.dropped.join(", ")
                ),
                "keep them if any code or report still uses them",
            )
        });
        breaks.into_iter().chain(drops).collect()
    }

    /// Returns the first fault that is not `accepted`.
    pub fn fault(&self, accepted: &HazardNames) -> Option<RehearsalFault> {
        let is_long = |lock: &TableLock| lock.held > self.lock_limit;
        if self.error.is_some() {
            Some(RehearsalFault::NotRun)
        } else if self.command_error.is_some() {
            Some(RehearsalFault::CommandFailed)
        } else if self.longest_lock.as_ref().is_some_and(is_long) {
            Some(RehearsalFault::LongLock)
        } else if self.breaks_current_release() && !accepted.contains(&HazardName::BreakingSchema) {
            Some(RehearsalFault::BreaksCurrentRelease)
        } else {
            let drops = !self.dropped.is_empty() && !accepted.contains(&HazardName::DataChange);
            drops.then_some(RehearsalFault::DropsData)
        }
    }

    /// Describes the report in a few lines, without paths or the programs' output.
    pub fn summary(&self) -> Vec<String> {
        if let Some(error) = &self.error {
            return vec![error.clone()];
        }
        let (took, restored) = (self.command_took.human(), self.restore_took.human());
        if let Some(error) = &self.command_error {
            return vec![format!("the release command {error}")];
        }
        let mut lines = vec![format!(
            "the release command took {took}, on a copy that was restored in {restored}"
        )];
        lines.push(match &self.longest_lock {
            None => "no lock was seen to block reads or writes".to_owned(),
            Some(lock) => format!(
                "longest lock: {} on {}, blocking {} (limit {})",
                lock.held.human(),
                lock.table,
                if lock.blocks_reads {
                    "reads and writes"
                } else {
                    "writes"
                },
                self.lock_limit
            ),
        });
        for (label, names) in [
            ("rewritten", &self.rewritten),
            ("dropped or renamed", &self.dropped),
            ("now required by every INSERT", &self.required),
            ("rows deleted", &self.deleted),
        ] {
            lines.extend((!names.is_empty()).then(|| format!("{label}: {}", names.join(", "))));
        }
        lines.push(match &self.compatibility {
            Compatibility::NoPaths => {
                "unknown whether the current release still works: the access log has no path to check".to_owned()
            }
            Compatibility::NoBaseline => {
                "unknown whether the current release still works: it served no path on the copy, even before the command".to_owned()
            }
            Compatibility::Works { paths } if self.may_break_writes() => format!(
                "unknown whether the current release still works: {} succeeded, but its writes and other workloads were not checked",
                counted(paths, "GET path")
            ),
            Compatibility::Works { paths } => {
                format!("the current release still works: {} checked", counted(paths, "path"))
            }
            Compatibility::Breaks { paths, failed } => {
                format!("the current release breaks: {} of {} failed", failed.len(), counted(paths, "path"))
            }
        });
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_column_stops_a_deploy_although_no_path_fails() {
        let report = RehearsalReport {
            dropped: vec!["users.about".into()],
            compatibility: Compatibility::Works { paths: 1 },
            ..RehearsalReport::default()
        };
        for accepted in [[].into(), [HazardName::BreakingSchema].into()] {
            assert_eq!(report.fault(&accepted), Some(RehearsalFault::DropsData));
        }
        assert_eq!(report.fault(&HazardName::OF_REHEARSALS.into()), None);
    }

    #[test]
    fn broken_release_can_be_accepted_and_a_failure_cannot() {
        let mut report = RehearsalReport {
            lock_limit: Span::secs(5),
            compatibility: Compatibility::Breaks {
                paths: 2,
                failed: vec!["/orders".into()],
            },
            ..RehearsalReport::default()
        };
        let accepted = |report: &RehearsalReport| report.fault(&HazardName::OF_REHEARSALS.into());
        assert_eq!(
            report.fault(&[].into()),
            Some(RehearsalFault::BreaksCurrentRelease)
        );
        assert_eq!(accepted(&report), None);
        assert!(!report.summary().concat().contains("/orders"));
        report.longest_lock = Some(TableLock {
            table: "orders".into(),
            held: Span::secs(6),
            blocks_reads: true,
        });
        assert_eq!(accepted(&report), Some(RehearsalFault::LongLock));
        report.command_error = Some("exited with status 1".into());
        assert_eq!(accepted(&report), Some(RehearsalFault::CommandFailed));
        assert_eq!(
            accepted(&RehearsalReport::not_run("no backup")),
            Some(RehearsalFault::NotRun)
        );
    }
}
