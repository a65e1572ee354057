//! Encodes blobs for storage. Sealing a blob compresses it if that saves space, encrypts it, and verifies the result by
//! decoding it. Opening a blob reverses this.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::compress_bound;

use super::buffer_pool::BufferPool;
use crate::crypt::{Cipher, OVERHEAD};

/// Minimum number of bytes that compression must save. Marking a blob as compressed costs about this much in the pack
/// and the index.
const MIN_BYTES_SAVED: usize = 16;
/// zstd's default compression level.
pub const COMPRESSION_LEVEL: i32 = 0;

/// A blob as it is stored: encrypted and possibly compressed.
pub struct SealedBlob {
    pub bytes: Vec<u8>,
    /// Uncompressed length, or `None` if the blob is not compressed.
    pub uncompressed_length: Option<NonZeroU32>,
}

/// Decrypts and decompresses blobs. Like [`Sealer`], it reuses its tables and buffers, because creating them takes
/// longer than processing a small file.
pub struct BlobOpener {
    cipher: Arc<Cipher>,
    decompressor: Decompressor<'static>,
    /// Scratch buffer for the compressed, unencrypted form of a blob.
    compressed: Vec<u8>,
}

impl BlobOpener {
    pub fn new(cipher: Arc<Cipher>) -> io::Result<Self> {
        Ok(BlobOpener {
            cipher,
            decompressor: Decompressor::new()?,
            compressed: vec![],
        })
    }

    /// Decodes a sealed blob into `plain`, replacing its contents. `plain_length` is its uncompressed length, or `None`
    /// if it is not compressed.
    pub fn open(
        &mut self,
        bytes: &[u8],
        plain_length: Option<NonZeroU32>,
        plain: &mut Vec<u8>,
    ) -> io::Result<()> {
        let corrupt_error = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "a blob in the repository is corrupt",
            )
        };
        let Some(length) = plain_length else {
            return self
                .cipher
                .open_into(bytes, plain)
                .ok_or_else(corrupt_error);
        };
        self.cipher
            .open_into(bytes, &mut self.compressed)
            .ok_or_else(corrupt_error)?;
        plain.clear();
        plain.reserve(length.get() as usize);
        self.decompressor
            .decompress_to_buffer(&self.compressed, plain)?;
        Ok(())
    }
}

/// Compresses and encrypts blobs.
pub struct Sealer {
    /// Verifies each sealed blob. Its buffer for compressed data is also used for sealing.
    opener: BlobOpener,
    compressor: Compressor<'static>,
    /// Scratch buffer that each sealed blob is decoded into, for comparison with the input.
    verify_buffer: Vec<u8>,
    /// Source of the buffers for sealed blobs. The caller may return them to it.
    pool: BufferPool,
}

impl Sealer {
    pub fn new(cipher: Arc<Cipher>, buffer_pool: BufferPool) -> io::Result<Self> {
        Ok(Sealer {
            opener: BlobOpener::new(cipher)?,
            compressor: Compressor::new(COMPRESSION_LEVEL)?,
            verify_buffer: vec![],
            pool: buffer_pool,
        })
    }

    /// Seals a blob. With `is_tree` it is always compressed, as the format requires for trees.
    pub fn seal(&mut self, plain: &[u8], is_tree: bool) -> io::Result<SealedBlob> {
        let length = u32::try_from(plain.len()).map_err(io::Error::other)?;
        let compressed = &mut self.opener.compressed;
        compressed.clear();
        compressed.reserve(compress_bound(plain.len()));
        self.compressor.compress_to_buffer(plain, compressed)?;
        let plain_length = NonZeroU32::new(length)
            .filter(|_| is_tree || compressed.len() + MIN_BYTES_SAVED < plain.len());
        let content: &[u8] = if plain_length.is_some() {
            compressed
        } else {
            plain
        };
        let mut bytes = self.pool.take(content.len() + OVERHEAD);
        self.opener.cipher.seal_into(content, &mut bytes);
        self.opener
            .open(&bytes, plain_length, &mut self.verify_buffer)?;
        if self.verify_buffer != plain {
            return Err(io::Error::other(
                "verification failed after compressing and encrypting a blob; this node's memory may be faulty",
            ));
        }
        Ok(SealedBlob {
            bytes,
            uncompressed_length: plain_length,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn blobs_round_trip_and_are_compressed_only_if_smaller() {
        let cipher = Arc::new(Cipher::new([7; 64]));
        let mut sealer = Sealer::new(cipher.clone(), BufferPool::new(usize::MAX)).unwrap();
        let mut opener = BlobOpener::new(cipher).unwrap();
        let mut state = 1u64;
        let next = |_| {
            state = state
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (state >> 56) as u8
        };
        let noise: Vec<u8> = (0..20_000).map(next).collect();
        let mut decoded = vec![1; 7];
        let small = &b"{}\n"[..];
        let repetitive = vec![7; 100_000];
        for (plain, is_tree, is_compressed) in [
            (&noise[..], false, false),
            (small, false, false),
            (small, true, true),
            (&repetitive[..], false, true),
            (&noise[..], false, false),
        ] {
            let SealedBlob {
                bytes,
                uncompressed_length: plain_length,
            } = sealer.seal(plain, is_tree).unwrap();
            assert_eq!(
                plain_length.map(|length| length.get() as usize),
                is_compressed.then_some(plain.len())
            );
            opener.open(&bytes, plain_length, &mut decoded).unwrap();
            assert!(decoded == plain);
            let mut tampered = bytes;
            tampered[20] ^= 1;
            assert!(opener.open(&tampered, plain_length, &mut decoded).is_err());
        }
    }
}
