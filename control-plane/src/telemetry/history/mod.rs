//! Stores the mean and peak of every gauge for 30 days, outside Raft.
//!
//! Observations are summed in memory for a minute and then written as a [`segment`]. When a window has ended, its
//! segments are merged into one of the next [tier](tiers). A damaged or unwritable file becomes a gap in the history,
//! never an error.

mod row;
mod segment;
#[cfg(test)]
mod tests;
mod tiers;

use std::collections::BTreeMap;
use std::io;

use optimus_analysis::Sample;
use optimus_common::disk::Disk;
use optimus_common::gauge::Gauge;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::observation::{Measured, Observation};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use self::row::{Aggregate, Row, RowBuilder};
use self::segment::{Segment, TEMPORARY_FILE};
use self::tiers::{SegmentKey, Segments, TIERS};

/// Maximum number of nodes and workloads recorded in one minute. Nodes come first.
const SUBJECTS_MAX: usize = 20_000;
const MINUTE_MS: u64 = 60_000;

/// Returns whether the disk has enough free space to write to it.
pub(super) type SpaceCheck = Box<dyn Fn() -> bool + Send + Sync>;

/// The history of all workloads and nodes. Every method blocks.
pub(super) struct History {
    disk: Box<dyn Disk>,
    /// Maximum total size of the segments, in bytes.
    budget: u64,
    has_space: SpaceCheck,
    /// Held while writing. The value is whether the last write failed.
    writer: Mutex<bool>,
    /// Segments are built under the read lock, so that queries continue meanwhile.
    contents: RwLock<Contents>,
}

#[derive(Default)]
struct Contents {
    segments: Segments,
    /// The minute in progress, and its rows by subject ID.
    minute: u32,
    open_rows: BTreeMap<u64, RowBuilder>,
}

impl History {
    /// Loads the indexes of the segments on `disk`, and deletes the segments that cannot be read.
    pub fn open(disk: Box<dyn Disk>, budget: u64, has_space: SpaceCheck) -> History {
        let names = disk
            .list()
            .inspect_err(|error| tracing::warn!(%error, "failed to list the metric history"))
            .unwrap_or_default();
        let mut contents = Contents::default();
        for key in names
            .iter()
            .filter_map(|name| SegmentKey::from_file_name(name))
        {
            match Segment::open(&*disk, &key.file_name()) {
                Ok(segment) => drop(contents.segments.0.insert(key, segment)),
                Err(error) => {
                    tracing::warn!(file = key.file_name(), %error, "deleting an unreadable file of the metric history");
                    let _ = disk.remove(&key.file_name()); // the next start tries again
                }
            }
        }
        History {
            disk,
            budget,
            has_space,
            writer: Mutex::new(false),
            contents: RwLock::new(contents),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read()
    }

    pub fn record(&self, observation: &Observation) {
        let mut is_failing = self.writer.lock();
        let now = minute_of(observation.at);
        if self.read().minute != now {
            self.close_minute(now, &mut is_failing);
        }
        let nodes = observation
            .nodes
            .iter()
            .map(|(node, gauges)| (node_id(*node), gauges));
        let workloads = observation
            .workloads
            .iter()
            .map(|(key, gauges)| (workload_id(key), gauges));
        let rows = &mut self.contents.write().open_rows;
        for (id, gauges) in nodes.chain(workloads) {
            if rows.len() < SUBJECTS_MAX || rows.contains_key(&id) {
                rows.entry(id).or_default().observe(gauges);
            }
        }
    }

    /// Writes the minute in progress. Later observations of that minute are merged into it.
    pub fn flush(&self) {
        let mut is_failing = self.writer.lock();
        let now = self.read().minute;
        if !self.read().open_rows.is_empty() {
            self.close_minute(now, &mut is_failing);
        }
    }

    /// Writes the open rows or else drops them, starts the minute `now`, and brings the tiers up to date.
    fn close_minute(&self, now: u32, is_failing: &mut bool) {
        let written = self.write_open_rows();
        let result = {
            let mut contents = self.contents.write();
            contents.minute = now;
            contents.open_rows.clear();
            written.map(|segment| contents.segments.0.extend(segment))
        };
        let result = result.and_then(|()| self.downsample(now));
        if result.is_err() {
            let _ = self.disk.remove(TEMPORARY_FILE); // it may not exist
        }
        let result = result.and(self.prune());
        match &result {
            Err(error) if !*is_failing => {
                tracing::warn!(%error, "failed to write the metric history; it will have a gap")
            }
            Ok(()) if *is_failing => tracing::info!("writing the metric history again"),
            _ => {}
        }
        *is_failing = result.is_err();
    }

    fn write_open_rows(&self) -> io::Result<Option<(SegmentKey, Segment)>> {
        let contents = self.read();
        if contents.open_rows.is_empty() {
            return Ok(None);
        }
        let key = SegmentKey {
            tier: 0,
            start: contents.minute,
        };
        let existing: Vec<_> = contents.segments.0.get(&key).into_iter().collect();
        Ok(Some((
            key,
            self.build(
                key,
                contents.segments.next_sequence(),
                &existing,
                &contents.open_rows,
            )?,
        )))
    }

    fn downsample(&self, now: u32) -> io::Result<()> {
        loop {
            let (key, segment) = {
                let contents = self.read();
                let Some((key, sources)) = contents.segments.next_to_build(now) else {
                    return Ok(());
                };
                let sequence = sources
                    .iter()
                    .map(|source| source.sequence)
                    .max()
                    .unwrap_or(0);
                (key, self.build(key, sequence, &sources, &BTreeMap::new())?)
            };
            self.contents.write().segments.0.insert(key, segment);
        }
    }

    /// Writes the segment `key` from `sources`, and from `open_rows`, which belong to its first step.
    fn build(
        &self,
        key: SegmentKey,
        sequence: u64,
        sources: &[&Segment],
        open_rows: &BTreeMap<u64, RowBuilder>,
    ) -> io::Result<Segment> {
        if !(self.has_space)() {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is nearly full",
            ));
        }
        let mut ids: Vec<u64> = sources
            .iter()
            .flat_map(|source| source.ids())
            .chain(open_rows.keys())
            .copied()
            .collect();
        ids.sort_unstable();
        ids.dedup();
        ids.shrink_to_fit();
        let step = TIERS[key.tier].step;
        let mut buffer = Vec::new();
        // Single minutes are not worth a sync, which competes with the Raft log. The checksums detect a torn file.
        let durable = key.tier > 0;
        Segment::write(
            &*self.disk,
            &key.file_name(),
            sequence,
            ids,
            durable,
            |id, into| {
                let mut rows: BTreeMap<u32, RowBuilder> = open_rows
                    .get(&id)
                    .map(|row| (key.start, row.clone()))
                    .into_iter()
                    .collect();
                for source in sources {
                    for row in Row::decode_all(source.read(id, &mut buffer)) {
                        rows.entry(row.minute - row.minute % step)
                            .or_default()
                            .merge(&row);
                    }
                }
                rows.iter()
                    .for_each(|(minute, row)| row.encode(*minute, into));
            },
        )
    }

    fn prune(&self) -> io::Result<()> {
        loop {
            let Some(key) = self.read().segments.next_to_delete(self.budget) else {
                return Ok(());
            };
            self.contents.write().segments.0.remove(&key);
            self.disk.remove(&key.file_name())?;
        }
    }

    /// See [`Telemetry::history`](super::Telemetry::history).
    pub fn query(
        &self,
        subject: &Measured,
        gauges: &[Gauge],
        from: Timestamp,
        to: Timestamp,
        step: Span,
    ) -> Vec<Vec<Sample>> {
        let id = match subject {
            Measured::Workload(key) => workload_id(key),
            Measured::Node(node) => node_id(*node),
        };
        let step = u32::try_from(step.0.div_ceil(MINUTE_MS))
            .unwrap_or(u32::MAX)
            .max(1);
        let from = minute_of(from) / step * step;
        let to = minute_of(to);
        let mut series: Vec<Vec<(u32, Aggregate)>> = vec![Vec::new(); gauges.len()];
        // A row that is coarser than `step` counts toward every step that it covers.
        let steps = |minute: u32, length: u32| {
            ((minute - minute % step).max(from)..=minute.saturating_add(length - 1).min(to))
                .step_by(step as usize)
        };
        let contents = self.read();
        let mut buffer = Vec::new();
        for (segment, length, until) in contents.segments.to_read(from, to, step) {
            for row in Row::decode_all(segment.read(id, &mut buffer))
                .filter(|row| row.minute < until && row.minute <= to)
            {
                for start in steps(row.minute, length) {
                    series
                        .iter_mut()
                        .zip(gauges)
                        .for_each(|(points, gauge)| add_point(points, start, row.get(*gauge)));
                }
            }
        }
        if let Some(row) = contents
            .open_rows
            .get(&id)
            .filter(|_| contents.minute <= to)
        {
            for start in steps(contents.minute, 1) {
                series
                    .iter_mut()
                    .zip(gauges)
                    .for_each(|(points, gauge)| add_point(points, start, row.get(*gauge)));
            }
        }
        let sample = |(start, value): (u32, Aggregate)| Sample {
            at: u64::from(start) * MINUTE_MS,
            mean: value.mean(),
            peak: value.peak(),
        };
        series
            .into_iter()
            .map(|points| points.into_iter().map(sample).collect())
            .collect()
    }
}

/// Adds a value to the step at `start`, and keeps `points` sorted. Values nearly always arrive in order.
fn add_point(points: &mut Vec<(u32, Aggregate)>, start: u32, value: Option<Aggregate>) {
    let Some(value) = value else { return };
    match points.iter().rposition(|(other, _)| *other <= start) {
        Some(position) if points[position].0 == start => points[position].1.add(value),
        before => points.insert(before.map_or(0, |position| position + 1), (start, value)),
    }
}

fn minute_of(at: Timestamp) -> u32 {
    u32::try_from(at.0 / MINUTE_MS).unwrap_or(u32::MAX)
}

fn workload_id(key: &WorkloadKey) -> u64 {
    subject_id(format!("workload {key}").as_bytes())
}

fn node_id(node: NodeId) -> u64 {
    subject_id(format!("node {}", node.0).as_bytes())
}

/// Returns the ID under which a subject is stored. The hash is cryptographic, so that users cannot choose a name that
/// shares another project's history.
fn subject_id(name: &[u8]) -> u64 {
    let hash = blake3::hash(name);
    u64::from_le_bytes(std::array::from_fn(|n| hash.as_bytes()[n]))
}
