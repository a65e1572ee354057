//! The typed findings of backup operations. Decisions read these types, and never the text of a result.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    CORRUPT_BACKUP, CORRUPT_REPOSITORY, CORRUPT_WAL, MAY_NOT_RESTORE, NO_DATABASE, NO_REPOSITORY,
    NO_WAL_KEY, NOT_MOUNTED, NOTHING_TO_ADOPT, PARTLY_LOADED, UNREADABLE_BACKUP, WAL_GAP,
    WAL_NOT_COLLECTED,
};

pub type Findings = BTreeSet<Finding>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// A check has found corrupt data in the repository.
    CorruptRepository,
    /// The data of the backup that was read is corrupt.
    CorruptData,
    /// The content of an archived WAL file has changed.
    CorruptWal,
    /// The destination failed to deliver data, perhaps only for a moment.
    Unreadable,
    /// The destination has lost its repository.
    NoRepository,
    /// The backup was taken before its database was created.
    NoDatabase,
    /// The load of a dump broke off.
    PartlyLoaded,
    /// A WAL file is missing.
    WalGap,
    /// The WAL cannot be decrypted.
    NoWalKey,
    /// The destination's directory does not exist on the node.
    NotMounted,
    /// An adoption has found no files.
    NothingToAdopt,
    /// A new backup is in a corrupt repository, whose data it may share.
    MayNotRestore,
    /// A restore lacks the changes that the database had not archived yet.
    WalNotCollected,
    /// A new database has its data, but its deployment waits for an approval or a window.
    NotRunning,
    /// The operation could not finish, and proves neither damage nor its absence. This also stands for the findings of
    /// a newer agent.
    #[serde(other)]
    Unknown,
}

impl Finding {
    const PHRASES: [(Finding, &str); 14] = [
        (Finding::CorruptRepository, CORRUPT_REPOSITORY),
        (Finding::CorruptData, CORRUPT_BACKUP),
        (Finding::CorruptWal, CORRUPT_WAL),
        (Finding::Unreadable, UNREADABLE_BACKUP),
        (Finding::NoRepository, NO_REPOSITORY),
        (Finding::NoDatabase, NO_DATABASE),
        (Finding::PartlyLoaded, PARTLY_LOADED),
        (Finding::WalGap, WAL_GAP),
        (Finding::NoWalKey, NO_WAL_KEY),
        (Finding::NotMounted, NOT_MOUNTED),
        (Finding::NothingToAdopt, NOTHING_TO_ADOPT),
        (Finding::MayNotRestore, MAY_NOT_RESTORE),
        (Finding::WalNotCollected, WAL_NOT_COLLECTED),
        (Finding::NotRunning, "has its data, but is not running yet"),
    ];

    /// Returns the findings that a message names, each with its offset. Older agents and stored runs have only that text.
    pub fn in_message(message: &str) -> impl Iterator<Item = (Finding, usize)> {
        let phrases = Self::PHRASES.into_iter();
        phrases.filter_map(|(finding, phrase)| Some((finding, message.find(phrase)?)))
    }

    /// Returns the findings of a result: the `typed` ones or, without any, those in its message.
    pub fn of_result(typed: &Findings, message: &str) -> Findings {
        match typed.is_empty() {
            true => Self::in_message(message).map(|found| found.0).collect(),
            false => typed.clone(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn message_counts_only_without_typed_findings() {
        let message = format!("{CORRUPT_BACKUP}: pack 1; {PARTLY_LOADED}");
        assert_eq!(
            Finding::of_result(&Findings::new(), &message),
            [Finding::CorruptData, Finding::PartlyLoaded].into()
        );
        let typed = [Finding::Unreadable].into();
        assert_eq!(Finding::of_result(&typed, &message), typed);
    }

    #[test]
    fn finding_of_a_newer_agent_is_unknown() {
        let decoded: Finding = serde_json::from_str("\"from_the_future\"").unwrap();
        assert_eq!(decoded, Finding::Unknown);
    }
}
