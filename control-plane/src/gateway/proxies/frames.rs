//! Encodes the difference between two routing tables as frames.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use optimus_common::codec;
use optimus_common::protocol::{Blob, Message, RoutingFrame};
use optimus_common::routing::{Entry, EntryKey, TableUpdate};

/// The size at which a new part starts. Only a single larger entry exceeds it, and a service with the maximum number of
/// replicas takes about 1 MiB.
const PART_SIZE: usize = 256 << 10;

/// A routing table's entries. Versions share their unchanged nodes, so a diff costs only as much as the change.
pub(super) type Entries = OrdMap<EntryKey, Arc<Entry>>;

/// Returns the frames that turn `before` into `now`, at least one. Without `before`, they replace the whole table.
pub(super) fn encode(before: Option<&Entries>, now: &Entries, generation: u64) -> Vec<Vec<u8>> {
    let empty = Entries::new();
    let mut frames = Vec::new();
    let mut part = TableUpdate {
        generation,
        replace: before.is_none(),
        ..TableUpdate::default()
    };
    let mut size = 0;
    let frame = |part: &TableUpdate, more| {
        Message::from(RoutingFrame {
            update: Blob::encode(part),
            more,
        })
        .encode()
    };
    for change in before.unwrap_or(&empty).diff(now) {
        let length = match change {
            DiffItem::Add(_, entry)
            | DiffItem::Update {
                new: (_, entry), ..
            } => codec::to_msgpack(&**entry).len(),
            DiffItem::Remove(key, _) => codec::to_msgpack(key).len(),
        };
        if size > 0 && size + length > PART_SIZE {
            frames.push(frame(&part, true));
            part.put.clear();
            part.remove.clear();
            size = 0;
        }
        size += length;
        match change {
            DiffItem::Add(_, entry)
            | DiffItem::Update {
                new: (_, entry), ..
            } => part.put.push(Entry::clone(entry)),
            DiffItem::Remove(key, _) => part.remove.push(key.clone()),
        }
    }
    frames.push(frame(&part, false));
    frames
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::routing::{Challenge, RoutingTable};

    use super::*;

    fn entry(n: usize, token: &str) -> (EntryKey, Arc<Entry>) {
        let entry = Entry::Challenge(Challenge {
            host: format!("h{n}.test"),
            token: token.into(),
            key_authorization: "k".repeat(1000),
        });
        (entry.key(), Arc::new(entry))
    }

    /// Joins the parts as an agent does.
    fn decode(frames: &[Vec<u8>]) -> TableUpdate {
        let parts = frames.iter().enumerate().map(|(n, frame)| {
            let field = |at: usize| u16::from_le_bytes([frame[at], frame[at + 1]]);
            let Message::RoutingFrame(part) =
                Message::decode(field(4), field(6), &frame[8..]).unwrap()
            else {
                panic!("wrong frame")
            };
            assert_eq!(part.more, n + 1 < frames.len());
            part.update.decode::<TableUpdate>().unwrap()
        });
        let join = |mut all: TableUpdate, part: TableUpdate| {
            all.put.extend(part.put);
            all.remove.extend(part.remove);
            all
        };
        parts.reduce(join).unwrap()
    }

    #[test]
    fn large_table_is_split_and_later_frames_hold_only_the_changes() {
        let first: Entries = (0..1000).map(|n| entry(n, "a")).collect();
        let frames = encode(None, &first, 5);
        assert!(frames.len() > 3 && frames.iter().all(|frame| frame.len() < PART_SIZE + 1024));
        let mut table = RoutingTable::default();
        let whole = decode(&frames);
        assert!(whole.replace);
        table.apply(whole);

        let mut second = first.without(&entry(3, "a").0);
        second.extend([entry(4, "b"), entry(1000, "a")]);
        let change = decode(&encode(Some(&first), &second, 6));
        assert_eq!(
            (change.replace, change.put.len(), change.remove.len()),
            (false, 2, 1)
        );
        table.apply(change);
        assert!(
            table
                .entries
                .values()
                .eq(second.values().map(|entry| &**entry))
        );

        assert_eq!(
            decode(&encode(Some(&second), &second, 7)),
            TableUpdate {
                generation: 7,
                ..TableUpdate::default()
            }
        );
    }
}
