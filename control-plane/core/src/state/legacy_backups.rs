//! How `apply` decides about backups below cluster version 9. Older servers replay the same log, so this must not change.

use optimus_common::backup::{Finding, Findings};

/// Returns what the message of a run shows. Some phrases count only at its start.
pub(crate) fn findings(message: &str) -> Findings {
    use Finding::{CorruptWal, NoDatabase, NoWalKey, WalGap};
    let counts = |(finding, offset): &(Finding, usize)| {
        *offset == 0 || ![NoDatabase, WalGap, NoWalKey, CorruptWal].contains(finding)
    };
    let found = Finding::in_message(message).filter(counts);
    found.map(|(finding, _)| finding).collect()
}
