//! The segments of each resolution: which of them to downsample, to delete and to read.

use std::collections::BTreeMap;

use super::segment::Segment;

/// One resolution of the history. Times are in minutes.
pub(super) struct Tier {
    pub step: u32,
    /// The time that one segment covers.
    window: u32,
    /// The number of segments kept. Counting segments instead of reading the clock means that a wrong clock deletes
    /// nothing. It must not decrease from the second tier on, so that a segment outlives those it was built from.
    segments_max: usize,
}

/// Each tier is built from the previous one. The first holds single minutes until their quarter of an hour has ended.
pub(super) const TIERS: [Tier; 4] = [
    Tier {
        step: 1,
        window: 1,
        segments_max: 20,
    },
    Tier {
        step: 1,
        window: 15,
        segments_max: 25,
    },
    Tier {
        step: 5,
        window: 120,
        segments_max: 25,
    },
    Tier {
        step: 60,
        window: 1440,
        segments_max: 30,
    },
];

/// Identifies a segment by its index in [`TIERS`] and the start of its window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentKey {
    pub tier: usize,
    pub start: u32,
}

impl SegmentKey {
    fn containing(tier: usize, minute: u32) -> Option<SegmentKey> {
        TIERS.get(tier).map(|Tier { window, .. }| SegmentKey {
            tier,
            start: minute - minute % window,
        })
    }

    fn parent(self) -> Option<SegmentKey> {
        SegmentKey::containing(self.tier + 1, self.start)
    }

    pub fn file_name(self) -> String {
        format!("{}-{}.seg", self.tier, self.start)
    }

    pub fn from_file_name(name: &str) -> Option<SegmentKey> {
        let (tier, start) = name.strip_suffix(".seg")?.split_once('-')?;
        SegmentKey::containing(tier.parse().ok()?, start.parse().ok()?)
            .filter(|key| key.file_name() == name)
    }
}

/// All segments, finest and oldest first.
#[derive(Default)]
pub(super) struct Segments(pub BTreeMap<SegmentKey, Segment>);

impl Segments {
    fn of_tier(&self, tier: usize) -> impl Iterator<Item = (SegmentKey, &Segment)> {
        self.0
            .range(
                SegmentKey { tier, start: 0 }..SegmentKey {
                    tier: tier + 1,
                    start: 0,
                },
            )
            .map(|(key, segment)| (*key, segment))
    }

    /// Returns whether the segment's rows are still missing from the next tier.
    fn is_pending(&self, key: SegmentKey, segment: &Segment) -> bool {
        key.parent().is_some_and(|parent| {
            self.0
                .get(&parent)
                .is_none_or(|parent| parent.sequence < segment.sequence)
        })
    }

    pub fn next_sequence(&self) -> u64 {
        self.0
            .values()
            .map(|segment| segment.sequence.saturating_add(1))
            .max()
            .unwrap_or(0)
    }

    /// Returns a segment to build, whose window does not contain `now`, and its sources. They include the segment itself
    /// if it exists, which happens after the clock was set back.
    pub fn next_to_build(&self, now: u32) -> Option<(SegmentKey, Vec<&Segment>)> {
        let pending = || {
            self.0
                .iter()
                .filter(|(key, segment)| self.is_pending(**key, segment))
        };
        let target = pending()
            .filter_map(|(key, _)| key.parent())
            .find(|key| SegmentKey::containing(key.tier, now) != Some(*key))?;
        let children = pending()
            .filter(|(key, _)| key.parent() == Some(target))
            .map(|(_, segment)| segment);
        Some((
            target,
            self.0.get(&target).into_iter().chain(children).collect(),
        ))
    }

    /// Returns a segment that is no longer needed, has expired or exceeds the budget in bytes.
    pub fn next_to_delete(&self, budget: u64) -> Option<SegmentKey> {
        let age = |(key, segment): &(SegmentKey, &Segment)| (key.tier, segment.sequence);
        let all = || self.0.iter().map(|(key, segment)| (*key, segment));
        let merged = || {
            self.of_tier(0)
                .find(|(key, segment)| !self.is_pending(*key, segment))
        };
        let expired = || {
            let tier = (0..TIERS.len())
                .find(|tier| self.of_tier(*tier).count() > TIERS[*tier].segments_max)?;
            self.of_tier(tier).min_by_key(age)
        };
        let over_budget = || {
            let exceeded = all().map(|(_, segment)| segment.size).sum::<u64>() > budget;
            // A pending segment has the only copy of recent data, so it goes last.
            all()
                .filter(|_| exceeded)
                .min_by_key(|entry| (self.is_pending(entry.0, entry.1), age(entry)))
        };
        merged()
            .or_else(expired)
            .or_else(over_budget)
            .map(|(key, _)| key)
    }

    /// Returns the segments that cover the minutes `from..=to` once, at the lowest resolution that suits `step`. Each
    /// comes with the step of its rows, and the minute from which a finer segment replaces them.
    pub fn to_read(&self, from: u32, to: u32, step: u32) -> Vec<(&Segment, u32, u32)> {
        let preferred = TIERS
            .iter()
            .rposition(|tier| step.is_multiple_of(tier.step))
            .unwrap_or(0);
        let mut selected = Vec::new();
        for (index, tier) in TIERS.iter().enumerate().rev() {
            let finer = (preferred..index).filter_map(|finer| self.of_tier(finer).next());
            let until = finer.map(|(key, _)| key.start).min().unwrap_or(u32::MAX);
            for (key, segment) in self.of_tier(index) {
                let overlaps = key.start <= to
                    && key.start < until
                    && key.start.saturating_add(tier.window) > from;
                if overlaps && (index >= preferred || self.is_pending(key, segment)) {
                    selected.push((segment, tier.step, until));
                }
            }
        }
        selected
    }
}
