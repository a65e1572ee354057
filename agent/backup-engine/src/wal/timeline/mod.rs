//! Lists the transactions in PostgreSQL's WAL that removed or overwrote data, by reading it from a backup onwards.
//!
//! The WAL names files, not tables. The scan therefore starts from the catalogs in the backup, and follows their changes.
//! Of other tables it reads only the headers of records, never their rows.

mod catalog;
mod image;
mod rows;
mod transactions;

use std::io::{self, Read};
use std::time::Instant;

use optimus_common::backup::{Timeline, TimelineQuery, WalReplayEnd};
use optimus_common::time::Timestamp;

use self::catalog::Catalog;
use self::transactions::Transactions;
use super::plan::{BaseBackup, ReplayPlan};
use super::records::{PAGE_SIZE, RecordReader};
use super::verify::is_damage;
use super::{WalArchive, WalKey};

/// The data directory in a backup.
pub(crate) trait DataFiles {
    /// Returns the names in a directory.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;
    /// Returns the content of a file, which is empty if there is none.
    fn read(&self, path: &str) -> io::Result<Vec<u8>>;
}

struct Scan<'a> {
    reader: RecordReader,
    transactions: Transactions<'a>,
}

/// Returns the transactions up to `until`, and how far the WAL could be read.
pub(crate) fn scan(
    (archive, key): (&WalArchive, &WalKey),
    plan: &ReplayPlan<'_>,
    (base, data): (BaseBackup, &dyn DataFiles),
    query: &TimelineQuery,
    until: Timestamp,
) -> io::Result<(WalReplayEnd, Timeline)> {
    let started = Instant::now();
    let mut scan = Scan {
        reader: RecordReader::default(),
        transactions: Transactions::new(Catalog::load(data)?, query, until),
    };
    let archived = plan.segments(base);
    let stored = data.list("pg_wal")?;
    let mut own: Vec<String> = base
        .segment_names()
        .take_while(|name| stored.contains(name))
        .collect();
    // The archive may have more of the backup's last segment. A name starts with eight digits for the timeline.
    own.retain(|name| {
        archived
            .first()
            .is_none_or(|first| first.name.get(8..) != name.get(8..))
    });
    for name in own.iter().rev() {
        scan.read_segment(&mut data.read(&format!("pg_wal/{name}"))?.as_slice())?;
    }
    let mut missing = plan.missing.clone();
    let mut timed_out = false;
    for segment in archived {
        timed_out = started.elapsed() > query.time_limit.as_duration();
        if timed_out {
            break;
        }
        let read =
            (segment.open(archive, key)).and_then(|mut content| scan.read_segment(&mut content));
        match read {
            Err(error) if !is_damage(&error) => return Err(error),
            _ if scan.transactions.is_done() => break,
            Ok(()) if !scan.reader.is_broken() => {}
            _ => {
                missing = Some(segment.name.to_owned());
                break;
            }
        }
    }
    let (reached, timeline) = scan.transactions.finish();
    let missing = missing.filter(|_| reached.next.is_none());
    Ok((
        WalReplayEnd { missing, ..reached },
        Timeline {
            timed_out,
            ..timeline
        },
    ))
}

impl Scan<'_> {
    fn read_segment(&mut self, content: &mut dyn Read) -> io::Result<()> {
        let mut page = Vec::with_capacity(PAGE_SIZE);
        loop {
            page.clear();
            content.take(PAGE_SIZE as u64).read_to_end(&mut page)?;
            if !self
                .reader
                .parse_raw(&page, &mut |record| self.transactions.add(record))
            {
                return Ok(());
            }
        }
    }
}
