//! Reads PostgreSQL's timeline history files.
//!
//! A promoted standby appends a comment to its file: `# promotion TIMELINE MILLISECONDS promote|force`. PostgreSQL copies
//! it into the files of later timelines, so it is known even if that standby was lost before it archived anything.

use optimus_common::time::Timestamp;

/// The start of a timeline by a failover or a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Promotion {
    pub timeline: u32,
    pub parent: u32,
    /// The WAL position at which the parent ended.
    pub position: u64,
    pub at: Timestamp,
    /// The parent may have acknowledged commits after `position`.
    pub is_forced: bool,
    /// The content of the timeline's history file.
    pub history: String,
}

pub(super) fn history_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// Parses a timeline's history file, which has a line such as `1 0/3000158 reason` for each ancestor. Returns the
/// ancestors with the positions at which they ended, oldest first.
pub(super) fn ancestors(history: &str) -> impl DoubleEndedIterator<Item = (u32, u64)> {
    history.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let ancestor = words.next()?.parse().ok()?;
        let (high, low) = words.next()?.split_once('/')?;
        let [high, low] = [high, low].map(|half| u64::from_str_radix(half, 16).ok());
        Some((ancestor, (high? << 32) | low?))
    })
}

/// Returns the promotion that started the timeline of a history file.
pub(super) fn last_promotion(history: &str) -> Option<Promotion> {
    let mut words = history
        .lines()
        .next_back()?
        .strip_prefix("# promotion ")?
        .split(' ');
    let (parent, position) = ancestors(history).next_back()?;
    Some(Promotion {
        timeline: words
            .next()?
            .parse()
            .ok()
            .filter(|timeline| *timeline > parent)?,
        parent,
        position,
        at: Timestamp(words.next()?.parse().ok()?),
        is_forced: words.next()? == "force",
        history: history.to_owned(),
    })
}

/// Returns the promotions that a history file records, oldest first. It starts with the file of each ancestor.
pub(super) fn promotions(history: &str) -> impl Iterator<Item = Promotion> {
    history
        .match_indices('\n')
        .filter_map(|(end, _)| last_promotion(&history[..=end]))
}
