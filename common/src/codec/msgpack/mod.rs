//! Decodes the MessagePack that rmp-serde writes.
//!
//! rmp-serde's decoder compiles its whole parser again for every struct, variant and field list, which adds up to tens
//! of megabytes. Here the parser is not generic, and each type only gets the few branches that it can take. The tests
//! compare the two decoders.

mod deserializer;
mod reader;
#[cfg(test)]
mod tests;

use serde::de::DeserializeOwned;

pub use reader::MsgpackReadError;
use reader::Reader;

/// Returns the first value in `bytes` and the number of bytes after it.
pub(super) fn read<T: DeserializeOwned>(
    bytes: &[u8],
    depth_max: usize,
) -> Result<(T, usize), MsgpackReadError> {
    let mut reader = Reader::new(bytes, depth_max);
    let value = T::deserialize(&mut reader)?;
    Ok((value, reader.remaining()))
}
