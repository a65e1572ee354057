//! Reads a small bundle into memory.

use std::collections::BTreeMap;
use std::io::Read;

use optimus_common::units::Bytes;

use super::UnpackError;
use super::tar::{self, Entry, Kind};

/// Reads `bundle` into a map from path to file content. Directories map to `None`, and links are skipped. Blocking.
///
/// # Errors
/// Fails if the bundle is malformed or exceeds `bytes_max` or `files_max`.
pub fn read_contents(
    bundle: impl Read,
    bytes_max: Bytes,
    files_max: usize,
) -> Result<BTreeMap<String, Option<Vec<u8>>>, UnpackError> {
    let malformed = |error: std::io::Error| UnpackError::Malformed(error.to_string());
    let mut decoder = zstd::Decoder::new(bundle).map_err(malformed)?;
    decoder
        .window_log_max(super::unpack::WINDOW_LOG_MAX)
        .map_err(malformed)?;
    let mut found = BTreeMap::new();
    let mut remaining = bytes_max.0;
    while let Some(Entry {
        path,
        target: _,
        kind,
    }) = tar::read_header(&mut decoder).map_err(malformed)?
    {
        if found.len() >= files_max {
            return Err(UnpackError::TooLarge(format!("{files_max} files")));
        }
        match kind {
            Kind::Directory => drop(found.insert(path, None)),
            Kind::Link => {}
            Kind::File { size, .. } => {
                remaining = remaining
                    .checked_sub(size)
                    .ok_or_else(|| UnpackError::TooLarge(bytes_max.to_string()))?;
                let mut bytes = Vec::new();
                (&mut decoder)
                    .take(size)
                    .read_to_end(&mut bytes)
                    .map_err(malformed)?;
                if bytes.len() as u64 != size {
                    return Err(UnpackError::Malformed(
                        "truncated in the middle of a file".into(),
                    ));
                }
                tar::skip_padding(&mut decoder, size).map_err(malformed)?;
                found.insert(path, Some(bytes));
            }
        }
    }
    Ok(found)
}
