//! Checks that the WAL at a destination leads from its newest backup through the promotion of a new primary.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use optimus_common::time::Timestamp;
use optimus_common::wal::{ENCRYPTED_SUFFIX, complete_file_name};

use super::collect::current_segment;
use super::data_dir::{CONTROL, read_file, system_identifier};
use super::extent::{SEGMENT_SIZE, SEGMENTS_PER_GROUP, segment_name};
use super::history::{Promotion, history_name, last_promotion};
use super::instance::{Role, role};
use super::online::DATA_DIR;
use crate::source::SourceRoot;
use crate::storage::WalFile;

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoverError {
    #[error("the instance is not a promoted primary")]
    NotPromoted,
    #[error("the destination lacks the WAL file {0}")]
    Missing(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Checks the `files` of a destination whose newest backup is from `backup_at`, for the primary in `volume`.
pub(crate) fn check(
    volume: &Path,
    files: &[WalFile],
    backup_at: Timestamp,
) -> Result<(), HandoverError> {
    let root = SourceRoot::new(volume)?;
    let data = Path::new(DATA_DIR);
    let current = current_segment(&root, data)?.filter(|_| role(&root, data) == Role::Primary);
    let current = current.ok_or(HandoverError::NotPromoted)?;
    let history = data.join(format!("pg_wal/{}.history", &current[..8]));
    let promotion = last_promotion(&String::from_utf8_lossy(&read_file(&root, &history)?))
        .ok_or(HandoverError::NotPromoted)?;
    let system = system_identifier(&read_file(&root, &data.join(CONTROL))?).unwrap_or_default();
    let prefix = format!("{system}/");
    let archived: Vec<(&str, Timestamp)> = files
        .iter()
        .filter_map(|file| {
            let name = file.path.strip_prefix(&prefix)?;
            Some((name.strip_suffix(ENCRYPTED_SUFFIX)?, file.at))
        })
        .collect();
    first_missing(&archived, &promotion, backup_at)
        .map_or(Ok(()), |name| Err(HandoverError::Missing(name)))
}

/// Returns the number of a complete segment, or `None` for any other file.
fn segment_number(name: &str) -> Option<u64> {
    let hex = |digits: Option<&str>| u64::from_str_radix(digits?, 16).ok();
    let name = Some(name).filter(|name| name.len() == 24)?;
    Some(hex(name.get(8..16))? * SEGMENTS_PER_GROUP + hex(name.get(16..))?)
}

/// Returns the first file that a replay through `promotion` lacks. `archived` has the names and the times of the files.
fn first_missing(
    archived: &[(&str, Timestamp)],
    promotion: &Promotion,
    backup_at: Timestamp,
) -> Option<String> {
    let promoted_in = promotion.position / SEGMENT_SIZE;
    let complete: BTreeSet<u64> = archived
        .iter()
        .filter_map(|(name, _)| segment_number(name))
        .collect();
    // The replay starts after the last segment that was archived before the backup ended, or with the first one since.
    let last_before = archived
        .iter()
        .filter(|(_, at)| *at <= backup_at)
        .filter_map(|(name, at)| Some((*at, segment_number(name)? + 1)))
        .max();
    let since = archived
        .iter()
        .filter(|(_, at)| *at > backup_at)
        .filter_map(|(name, _)| segment_number(complete_file_name(name).unwrap_or(name)));
    let start = since.chain(last_before.map(|(_, next)| next)).min();
    let gap = (start.unwrap_or(promoted_in)..promoted_in).find(|number| !complete.contains(number));
    if let Some(number) = gap {
        return Some(segment_name(promotion.parent, number));
    }
    let is_archived = |wanted: &String| {
        archived
            .iter()
            .any(|(name, _)| complete_file_name(name).unwrap_or(name) == wanted.as_str())
    };
    [
        history_name(promotion.timeline),
        segment_name(promotion.timeline, promoted_in),
    ]
    .into_iter()
    .find(|name| !is_archived(name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_file_between_the_backup_and_the_promotion_is_required() {
        let promotion = last_promotion("1\t0/7000100\tx\n# promotion 2 100 promote\n").unwrap();
        let all = [
            ("000000010000000000000001", Timestamp(1)),
            ("000000010000000000000004", Timestamp(9)),
            ("000000010000000000000005", Timestamp(20)),
            ("000000010000000000000006", Timestamp(30)),
            ("00000002.history", Timestamp(40)),
            ("000000020000000000000007.unfinished-50", Timestamp(50)),
        ];
        assert_eq!(first_missing(&all, &promotion, Timestamp(10)), None);
        for lost in 2..all.len() {
            let mut archived = all.to_vec();
            let (name, _) = archived.remove(lost);
            let missing = first_missing(&archived, &promotion, Timestamp(10)).unwrap();
            assert!(name.starts_with(&missing), "{name}: {missing}");
        }
    }
}
