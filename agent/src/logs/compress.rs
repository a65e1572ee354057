//! Compresses the closed log segments of a running attempt, and deletes those beyond the age or size limit. Blocking.
//!
//! The runner rotates segments and bounds the uncompressed ones, because it keeps running while no agent is.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use optimus_common::units::Bytes;

use super::segments;

/// zstd level. Logs shrink to a tenth, at a few milliseconds per MiB.
const LEVEL: i32 = 3;

/// Compresses closed segments, and deletes those beyond `budget` bytes of compressed data or last written more than
/// `age` ago.
pub fn compact(run_dir: &Path, budget: Bytes, age: Option<Duration>) -> io::Result<()> {
    let mut closed = segments::list_run_dir(run_dir)?;
    closed.pop(); // the newest segment is still being written, or holds the final lines
    let cutoff = age.and_then(|age| SystemTime::now().checked_sub(age));
    let mut used = 0;
    for (number, path) in closed.into_iter().rev() {
        let Some(file_meta) = ignore_not_found(fs::metadata(&path))? else {
            continue;
        }; // the runner rotated it away
        let too_old = cutoff.is_some_and(|cutoff| file_meta.modified().is_ok_and(|at| at < cutoff));
        if too_old || used > budget.0 {
            ignore_not_found(fs::remove_file(&path))?;
        } else if segments::is_compressed(&path) {
            used += file_meta.len();
        } else {
            used += compress_segment(run_dir, number, &path)?;
        }
    }
    Ok(())
}

/// Compresses a segment and returns its new size. A reader always finds a complete segment under one of the two names,
/// even after a power loss.
fn compress_segment(run_dir: &Path, number: u64, plain: &Path) -> io::Result<u64> {
    let Some(mut source) = ignore_not_found(File::open(plain))? else {
        return Ok(0);
    };
    let temp_path = run_dir.join(".packing");
    let compressed_path = run_dir.join(segments::compressed_name(number));
    // Same permissions as the uncompressed segments.
    let mut dest = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o640)
        .open(&temp_path)?;
    zstd::stream::copy_encode(&mut source, &mut dest, LEVEL)?;
    dest.set_modified(source.metadata()?.modified()?)?; // age is measured from the last line written
    dest.sync_all()?;
    fs::rename(&temp_path, compressed_path)?;
    ignore_not_found(fs::remove_file(plain))?;
    Ok(dest.metadata()?.len())
}

fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}
