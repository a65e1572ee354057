//! Guard G3: refuses an AppendEntries request that would leave a gap in a log.
//!
//! openraft 0.9 lets a deposed leader's replication tasks run on briefly. They keep reading the local log, which the
//! new leader is already changing. They can therefore send entries that do not follow `prev_log_id`, or that are newer
//! than the request's vote. openraft checks this only with a debug assertion: in a release build the gap reaches the
//! disk and the server never starts again. Both sender and receiver check, so either may run an older version.

use crate::type_config::AppendRequest;

/// The reason that an AppendEntries request is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAppend {
    /// An entry does not directly follow the one before it (or `prev_log_id`).
    #[error("entry {found} is out of sequence, expected {expected}")]
    Hole {
        /// The expected index.
        expected: u64,
        /// The received index.
        found: u64,
    },
    /// An entry comes from a later leader than the sender.
    #[error(
        "entry {index} has term {entry_term}, which is newer than the sender's term {vote_term}"
    )]
    NewerThanVote {
        /// The entry's index.
        index: u64,
        /// The entry's term.
        entry_term: u64,
        /// The sender's term.
        vote_term: u64,
    },
    /// An entry is older than the one before it.
    #[error("entry {index} of term {entry_term} follows one of term {before}")]
    OlderThanBefore {
        /// The entry's index.
        index: u64,
        /// The entry's term.
        entry_term: u64,
        /// The previous entry's term.
        before: u64,
    },
}

/// Checks that the entries are consecutive, start right after `prev_log_id` and are not newer than the vote.
///
/// # Errors
/// Returns the first violation found.
pub fn check_append(request: &AppendRequest) -> Result<(), InvalidAppend> {
    let mut previous = request.prev_log_id;
    for entry in &request.entries {
        let id = entry.log_id;
        let expected = previous.map_or(0, |b| b.index + 1);
        if id.index != expected {
            return Err(InvalidAppend::Hole {
                expected,
                found: id.index,
            });
        }
        if id.leader_id > request.vote.leader_id {
            let entry_term = id.leader_id.term;
            let vote_term = request.vote.leader_id.term;
            return Err(InvalidAppend::NewerThanVote {
                index: id.index,
                entry_term,
                vote_term,
            });
        }
        if let Some(b) = previous.filter(|b| id.leader_id < b.leader_id) {
            return Err(InvalidAppend::OlderThanBefore {
                index: id.index,
                entry_term: id.leader_id.term,
                before: b.leader_id.term,
            });
        }
        previous = Some(id);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::type_config::Entry;
    use crate::types::{LogId, Vote};

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    fn request(prev: Option<LogId>, entries: &[(u64, u64)]) -> AppendRequest {
        let entries = entries
            .iter()
            .map(|&(t, i)| Entry {
                log_id: id(t, i),
                payload: EntryPayload::Blank,
            })
            .collect();
        AppendRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: prev,
            entries,
            leader_commit: None,
        }
    }

    #[test]
    fn consecutive_entries_of_known_leaders_pass() {
        assert_eq!(check_append(&request(None, &[])), Ok(()));
        assert_eq!(
            check_append(&request(None, &[(1, 0), (1, 1), (3, 2)])),
            Ok(())
        );
        assert_eq!(
            check_append(&request(Some(id(2, 9)), &[(2, 10), (3, 11)])),
            Ok(())
        );
    }

    #[test]
    fn gap_is_rejected_at_any_position() {
        assert_eq!(
            check_append(&request(None, &[(1, 1)])),
            Err(InvalidAppend::Hole {
                expected: 0,
                found: 1
            })
        );
        assert_eq!(
            check_append(&request(Some(id(2, 9)), &[(2, 11)])),
            Err(InvalidAppend::Hole {
                expected: 10,
                found: 11
            })
        );
        assert_eq!(
            check_append(&request(Some(id(2, 9)), &[(2, 9)])),
            Err(InvalidAppend::Hole {
                expected: 10,
                found: 9
            })
        );
        assert_eq!(
            check_append(&request(None, &[(1, 0), (1, 2)])),
            Err(InvalidAppend::Hole {
                expected: 1,
                found: 2
            })
        );
    }

    #[test]
    fn an_entry_of_a_later_leader_is_refused() {
        let refused = check_append(&request(None, &[(3, 0), (4, 1)]));
        assert_eq!(
            refused,
            Err(InvalidAppend::NewerThanVote {
                index: 1,
                entry_term: 4,
                vote_term: 3
            })
        );
    }

    #[test]
    fn entry_older_than_its_predecessor_is_rejected() {
        let refused = check_append(&request(Some(id(2, 9)), &[(1, 10)]));
        assert_eq!(
            refused,
            Err(InvalidAppend::OlderThanBefore {
                index: 10,
                entry_term: 1,
                before: 2
            })
        );
    }
}
