//! The witness: a small file that records the last flushed commit, to detect silent rollback of the log.
//!
//! redb keeps the roots of its last two commits, and falls back to the older one if a page of the newest fails its
//! checksum. That is right after a torn write but wrong after bit rot: acknowledged votes or entries would silently
//! vanish, and this server could vote twice in a term or lead without a committed entry. The log file alone cannot
//! distinguish the two cases.
//!
//! Every commit therefore has a number, which is written here after the commit's flush, without a flush of its own. A
//! log that is behind the witness has lost flushed data. The witness itself may lag after a power cut, lag by one after
//! a kill, or be lost. It then proves nothing, and nothing is refused.

use std::io;

use optimus_common::disk::{Disk, DiskFile};

use crate::record::Kind;
use crate::stored::{GenerationV1, decode, encode};

/// File name in the data directory.
const FILE: &str = "raft.witness";
/// Size of a slot. Two slots alternate, so that a torn write leaves the previous number intact.
const SLOT_LEN: u64 = 64;

/// The open witness file.
#[derive(Debug)]
pub(super) struct Witness {
    file: Box<dyn DiskFile>,
}

impl Witness {
    /// Opens or creates the file, allocating all the space that it will ever need.
    pub(super) fn open(disk: &dyn Disk) -> io::Result<Self> {
        let file = disk.open(FILE)?;
        if file.len()? < 2 * SLOT_LEN {
            file.write_at(0, &[0; 2 * SLOT_LEN as usize])?;
        }
        Ok(Self { file })
    }

    /// Returns the highest recorded commit number, or 0 if there is none.
    pub(super) fn newest(&self) -> io::Result<u64> {
        let mut bytes = [0; 2 * SLOT_LEN as usize];
        self.file.read_at(0, &mut bytes)?;
        let number = |slot: &[u8]| -> Option<u64> {
            let length = usize::from(*slot.last()?);
            decode::<GenerationV1>(Kind::Generation, 0, slot.get(..length)?)
                .ok()
                .map(|g| g.number)
        };
        Ok(bytes
            .chunks(SLOT_LEN as usize)
            .filter_map(number)
            .max()
            .unwrap_or(0))
    }

    /// Records that commit `number` was flushed.
    pub(super) fn record_flush(&self, number: u64) -> io::Result<()> {
        let mut slot = [0; SLOT_LEN as usize];
        let record = encode(Kind::Generation, 0, &GenerationV1 { number });
        slot[..record.len()].copy_from_slice(&record);
        slot[SLOT_LEN as usize - 1] = record.len() as u8;
        self.file.write_at(number % 2 * SLOT_LEN, &slot)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::disk::MemDisk;

    use super::*;

    #[test]
    fn highest_number_survives_a_torn_write() {
        let disk = MemDisk::new();
        let witness = Witness::open(&disk).unwrap();
        assert_eq!(witness.newest().unwrap(), 0);
        for number in [1, 2, 3, u64::MAX - 1, u64::MAX] {
            witness.record_flush(number).unwrap();
            assert_eq!(Witness::open(&disk).unwrap().newest().unwrap(), number);
        }
        witness.record_flush(6).unwrap();
        for at in 0..SLOT_LEN {
            disk.corrupt(FILE, SLOT_LEN + at, 0x10).unwrap();
            let newest = witness.newest().unwrap();
            assert!(newest == 6 || newest == u64::MAX, "{newest}");
            disk.corrupt(FILE, SLOT_LEN + at, 0x10).unwrap();
        }
    }
}
