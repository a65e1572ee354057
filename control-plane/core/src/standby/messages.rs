//! The lines that the leader exchanges with the `watch` subcommand of an instance's script.

use std::fmt;
use std::time::Duration;

use optimus_common::protocol::TEXT_MAX;

use crate::state::CopyId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Primary,
    Standby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Mark the volume's data as this copy, or create it, and run as a primary that commits alone.
    Adopt,
    /// Run as a primary that commits alone.
    Alone,
    /// Like `Sync`, and prove that the standby has every acknowledged commit.
    Verify,
    /// Run as a primary whose commits wait for the standby.
    Sync,
    /// Like `Sync`, and send the standby all WAL after disconnecting the clients.
    Flush,
    /// Like `Follow`, but first replace any other data by a copy of the primary's.
    Rebuild,
    /// Run as a standby, if the data is this copy.
    Follow,
    /// Stop following, replay everything and become a primary whose commits wait forever.
    Promote,
    /// Like `Promote`, with any complete data.
    Force,
    /// Change nothing.
    Report,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instruction {
    pub version: u64,
    pub action: Action,
    pub epoch: u64,
    /// The data that the instance must have.
    pub copy: CopyId,
    /// Names the standby and its replication slot. Zero if there is no standby.
    pub standby_copy: CopyId,
    /// A promotion must start a higher timeline than this.
    pub timeline: u32,
    /// The copies to save before a rebuild replaces them.
    pub diverged: Vec<CopyId>,
    /// Whether to try a connection to the primary, as a client would. A standby that follows also tries a commit.
    pub probe: bool,
}

impl fmt::Display for Instruction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Instruction {
            version,
            action,
            epoch,
            copy,
            standby_copy,
            timeline,
            diverged,
            probe,
        } = self;
        let action = match action {
            Action::Adopt => "adopt",
            Action::Alone => "alone",
            Action::Verify => "verify",
            Action::Sync => "sync",
            Action::Flush => "flush",
            Action::Rebuild => "rebuild",
            Action::Follow => "follow",
            Action::Promote => "promote",
            Action::Force => "force",
            Action::Report => "report",
        };
        write!(
            f,
            "{probe} {version} {action} {epoch} {copy} {standby_copy} {timeline} ,"
        )?;
        diverged.iter().try_for_each(|copy| write!(f, "{copy},"))
    }
}

/// The replication to the standby, as the primary sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Link {
    #[default]
    Down,
    /// The primary has discarded WAL that the standby needs.
    Lost,
    Streaming {
        flushed: u64,
        replayed: u64,
    },
}

/// The standby's commit on the primary, with the time that it has spent in its current stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingCommit {
    Connecting(Duration),
    Committing(Duration),
}

/// An instance's reply to an instruction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The version of the newest stored instruction, which the next three fields also describe.
    pub version: u64,
    pub epoch: u64,
    pub is_primary: bool,
    /// Whether a primary or a promoted standby has completed the action.
    pub is_done: bool,
    /// The copy for which a primary's stored instruction makes commits wait.
    pub awaits: Option<CopyId>,
    /// The identity of the data in the volume, or zero.
    pub copy: CopyId,
    /// The end of the WAL, if the server accepts connections. A standby accepts none.
    pub position: Option<u64>,
    pub timeline: u32,
    pub link: Link,
    pub has_async_commits: bool,
    pub has_unlogged_tables: bool,
    /// The number of logical replication slots. A standby counts those that would survive its promotion.
    pub logical_slots: u64,
    /// Whether a process of the primary may be waiting for its disk.
    pub is_blocked: bool,
    /// The result of the probe, if one was requested.
    pub reaches_primary: Option<bool>,
    /// The probe's commit, unless it has returned.
    pub commit: Option<PendingCommit>,
    pub error: Option<String>,
}

impl Report {
    /// Parses `report KEY=VALUE... | ERROR`. Unknown keys are ignored, because the agent may be newer.
    pub fn parse(line: &str) -> Option<Report> {
        let (fields, error) = line.strip_prefix("report ")?.split_once('|')?;
        let text = |name: &str| {
            fields
                .split(' ')
                .find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
        };
        let number = |name: &str| text(name)?.parse::<u64>().ok();
        let flag = |name: &str| text(name) == Some("t");
        let seconds = |name: &str| number(name).map(Duration::from_secs);
        let error: String = error
            .trim()
            .chars()
            .filter(|c| !c.is_control())
            .take(TEXT_MAX)
            .collect();
        Some(Report {
            version: number("version")?,
            epoch: number("epoch")?,
            is_primary: flag("primary"),
            awaits: number("awaits"),
            is_done: flag("done"),
            copy: number("copy").unwrap_or(0),
            position: number("position"),
            timeline: text("timeline")
                .and_then(|hex| u32::from_str_radix(hex, 16).ok())
                .unwrap_or(0),
            link: match number("flushed").zip(number("replayed")) {
                Some((flushed, replayed)) => Link::Streaming { flushed, replayed },
                None if flag("lost") => Link::Lost,
                None => Link::Down,
            },
            has_async_commits: flag("async"),
            has_unlogged_tables: flag("unlogged"),
            logical_slots: number("slots").unwrap_or(0),
            is_blocked: flag("blocked"),
            commit: seconds("connecting")
                .map(PendingCommit::Connecting)
                .or(seconds("committing").map(PendingCommit::Committing)),
            reaches_primary: text("reaches").map(|value| value == "t"),
            error: describe_error(error),
        })
    }
}

/// Labels a reported error as workload text, because it is a line of the database's log. The script's own message about
/// an exit quotes nothing.
fn describe_error(error: String) -> Option<String> {
    match error.as_str() {
        "" => None,
        text if text.starts_with("its server exited; ") => Some(error),
        _ => Some(optimus_common::WorkloadText::from(error).to_string()),
    }
}
