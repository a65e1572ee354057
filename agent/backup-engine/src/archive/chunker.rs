//! Content-defined chunking of files with a gear hash.
//!
//! For each byte the hash is doubled and a random number is added, so it depends on the last 64 bytes only and chunk
//! boundaries move with the content. A chunk may end where the hash's highest bits are 0. More zero bits are required
//! before the target size than after it, so most chunks are close to that size and a change in the middle of a file
//! costs one chunk. The random numbers derive from a repository secret, so nobody else can identify a file by its chunk
//! sizes.

use std::io::{self, Read};

use super::buffer_pool::BufferPool;

/// Minimum chunk size, except for the last chunk of a file.
const SIZE_MIN: usize = 512 << 10;
const SIZE_TARGET: usize = 1 << 20;
/// Initial buffer capacity. Few chunks are larger.
const SIZE_TYPICAL: usize = 3 << 19;
pub const SIZE_MAX: usize = 4 << 20;
/// Number of bytes that the rolling hash depends on.
const WINDOW: usize = 64;
/// Bytes read at a time while searching for a boundary.
const READ_SIZE: usize = 128 << 10;

/// Mask of the highest `bits` bits. One in 2^`bits` random numbers has none of them set.
const fn high_bits_mask(bits: u32) -> u64 {
    !(u64::MAX >> bits)
}

/// The hash bits that must be 0 at a boundary, and the chunk size up to which each mask applies.
const BOUNDARY_MASKS: [(u64, usize); 2] = [
    (high_bits_mask(22), SIZE_TARGET),
    (high_bits_mask(18), SIZE_MAX),
];

pub struct Chunker([u64; 256]);

/// Progress of the boundary search in one chunk.
#[derive(Default)]
struct ScanState {
    offset: usize,
    hash: u64,
}

impl Chunker {
    pub fn new(seed: u64) -> Self {
        // SplitMix64.
        let mut state = seed;
        Chunker(std::array::from_fn(|_| {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        }))
    }

    /// Splits `source` into chunks of at most [`SIZE_MAX`] bytes. `size` is an estimate of the total length. The caller
    /// may return each chunk's buffer to `buffer_pool`.
    pub fn chunks<R: Read>(&self, source: R, size: u64, buffer_pool: &BufferPool) -> Chunks<'_, R> {
        let size_hint = usize::try_from(size).unwrap_or(usize::MAX);
        Chunks {
            chunker: self,
            reader: source,
            remaining: size_hint,
            rest: None,
            at_eof: false,
            pool: buffer_pool.clone(),
        }
    }

    fn roll(&self, rolling_hash: u64, byte: u8) -> u64 {
        (rolling_hash << 1).wrapping_add(self.0[usize::from(byte)])
    }

    /// Returns the length of the first chunk, or `None` if more content is needed to find its end.
    fn find_boundary(&self, content: &[u8], scan: &mut ScanState) -> Option<usize> {
        if content.len() <= SIZE_MIN {
            return None;
        }
        if scan.offset == 0 {
            let window = &content[SIZE_MIN - WINDOW..SIZE_MIN];
            *scan = ScanState {
                offset: SIZE_MIN,
                hash: window
                    .iter()
                    .fold(0, |rolling_hash, byte| self.roll(rolling_hash, *byte)),
            };
        }
        for (mask, max_size) in BOUNDARY_MASKS {
            let ahead = content
                .get(scan.offset..content.len().min(max_size))
                .unwrap_or_default();
            let mut rolling_hash = scan.hash;
            let cut = ahead.iter().position(|byte| {
                rolling_hash = self.roll(rolling_hash, *byte);
                rolling_hash & mask == 0
            });
            if let Some(index) = cut {
                return Some(scan.offset + index + 1);
            }
            *scan = ScanState {
                offset: scan.offset + ahead.len(),
                hash: rolling_hash,
            };
        }
        (scan.offset >= SIZE_MAX).then_some(SIZE_MAX)
    }
}

pub struct Chunks<'a, R> {
    chunker: &'a Chunker,
    reader: R,
    /// Estimate of the bytes still to be read.
    remaining: usize,
    /// Bytes that were read past the end of the previous chunk.
    rest: Option<Vec<u8>>,
    at_eof: bool,
    pool: BufferPool,
}

impl<R> Chunks<'_, R> {
    /// Returns a buffer for a new chunk that starts with `prefix`.
    fn new_buffer(&self, prefix: &[u8]) -> Vec<u8> {
        // Reserve one extra byte, so that end of file is detected without growing the buffer.
        let mut chunk = self
            .pool
            .take(SIZE_TYPICAL.min(self.remaining.saturating_add(prefix.len() + 1)));
        chunk.clear();
        chunk.extend_from_slice(prefix);
        chunk
    }
}

impl<R: Read> Iterator for Chunks<'_, R> {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut chunk = self.rest.take().unwrap_or_else(|| self.new_buffer(&[]));
        let mut scan = ScanState::default();
        loop {
            if let Some(length) = self.chunker.find_boundary(&chunk, &mut scan) {
                self.rest = Some(self.new_buffer(&chunk[length..]));
                chunk.truncate(length);
                return Some(Ok(chunk));
            }
            if self.at_eof {
                if !chunk.is_empty() {
                    return Some(Ok(chunk));
                }
                self.pool.release(chunk);
                return None;
            }
            // There is no boundary before the minimum size.
            let wanted = SIZE_MIN.saturating_sub(chunk.len()) + READ_SIZE;
            match self
                .reader
                .by_ref()
                .take(wanted as u64)
                .read_to_end(&mut chunk)
            {
                Ok(read) => {
                    self.at_eof = read < wanted;
                    self.remaining = self.remaining.saturating_sub(read);
                }
                Err(error) => {
                    self.at_eof = true;
                    return Some(Err(error));
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn noise(length: usize) -> Vec<u8> {
        let mut state = 1u64;
        let next = |_| {
            state = state
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (state >> 56) as u8
        };
        (0..length).map(next).collect()
    }

    fn split_into_chunks(seed: u64, content: &[u8]) -> Vec<Vec<u8>> {
        let all_chunks: Vec<Vec<u8>> = Chunker::new(seed)
            .chunks(content, content.len() as u64, &BufferPool::new(usize::MAX))
            .map(Result::unwrap)
            .collect();
        assert!(
            all_chunks.concat() == content,
            "the chunks must concatenate to the input"
        );
        let (last, before) = all_chunks.split_last().unwrap();
        assert!(
            before
                .iter()
                .all(|chunk| (SIZE_MIN..=SIZE_MAX).contains(&chunk.len()))
                && !last.is_empty()
                && last.len() <= SIZE_MAX
        );
        all_chunks
    }

    #[test]
    fn most_chunks_are_near_target_size_and_an_insertion_changes_few() {
        let before = noise(12 << 20);
        let chunks = split_into_chunks(7, &before);
        assert!(
            (7..=14).contains(&chunks.len()),
            "got {} chunks, expected about 10",
            chunks.len()
        );
        let middle = before.len() / 2;
        let after = [&before[..middle], &[7; 777], &before[middle..]].concat();
        let original_chunks: BTreeSet<Vec<u8>> = chunks.into_iter().collect();
        let new = split_into_chunks(7, &after)
            .into_iter()
            .filter(|chunk| !original_chunks.contains(chunk))
            .count();
        assert!((1..=3).contains(&new), "the insertion changed {new} chunks");
        assert!(
            split_into_chunks(8, &before)
                .iter()
                .filter(|chunk| original_chunks.contains(*chunk))
                .count()
                <= 1,
            "a different seed must give different boundaries"
        );
    }

    #[test]
    fn small_and_uniform_files_yield_the_fewest_chunks() {
        for size in [1, SIZE_MIN - 1, SIZE_MIN, SIZE_MIN + 1] {
            assert_eq!(split_into_chunks(7, &noise(size)).len(), 1, "{size}");
        }
        assert_eq!(
            split_into_chunks(7, &vec![0; 3 * SIZE_MAX + 5])
                .iter()
                .map(Vec::len)
                .collect::<Vec<_>>(),
            [SIZE_MAX, SIZE_MAX, SIZE_MAX, 5]
        );
        assert_eq!(
            Chunker::new(7)
                .chunks(io::empty(), 0, &BufferPool::new(usize::MAX))
                .count(),
            0
        );
    }
}
