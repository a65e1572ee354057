//! Encodes blobs for storage: compresses them where that saves space, encrypts them, and verifies the result by
//! decoding it.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::compress_bound;

use super::buffer_pool::BufferPool;
use crate::crypt::{Cipher, OVERHEAD};

/// Minimum saving from compression. Marking a blob as compressed costs about this much in the pack and the index.
const SAVED_MIN: usize = 16;
/// zstd's default compression level.
pub const LEVEL: i32 = 0;

/// A blob as it is stored: encrypted and possibly compressed.
pub struct SealedBlob {
    pub bytes: Vec<u8>,
    /// Uncompressed length, or `None` if the blob is not compressed.
    pub unpacked: Option<NonZeroU32>,
}

/// Decrypts and decompresses blobs. Like [`Sealer`], it reuses its tables and buffers, because creating them takes
/// longer than processing a small file.
pub struct BlobOpener {
    cipher: Arc<Cipher>,
    decompressor: Decompressor<'static>,
    packed: Vec<u8>,
}

impl BlobOpener {
    pub fn new(cipher: Arc<Cipher>) -> io::Result<Self> {
        Ok(BlobOpener { cipher, decompressor: Decompressor::new()?, packed: vec![] })
    }

    /// Decodes a sealed blob into `plain`, replacing its contents.
    pub fn open(&mut self, bytes: &[u8], unpacked: Option<NonZeroU32>, plain: &mut Vec<u8>) -> io::Result<()> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a blob in the repository is corrupt");
        let Some(length) = unpacked else { return self.cipher.open_into(bytes, plain).ok_or_else(damaged) };
        self.cipher.open_into(bytes, &mut self.packed).ok_or_else(damaged)?;
        plain.clear();
        plain.reserve(length.get() as usize);
        self.decompressor.decompress_to_buffer(&self.packed, plain)?;
        Ok(())
    }
}

/// Compresses and encrypts blobs.
pub struct Sealer {
    /// Verifies each sealed blob. Its buffer for compressed data is also used for sealing.
    opener: BlobOpener,
    compressor: Compressor<'static>,
    verify_buffer: Vec<u8>,
    /// Source of the buffers for sealed blobs. The caller may return them to it.
    pool: BufferPool,
}

impl Sealer {
    pub fn new(cipher: Arc<Cipher>, spare: BufferPool) -> io::Result<Self> {
        Ok(Sealer { opener: BlobOpener::new(cipher)?, compressor: Compressor::new(LEVEL)?, verify_buffer: vec![], pool: spare })
    }

    /// Seals a blob. With `is_tree` it is always compressed, as the format requires for trees.
    pub fn seal(&mut self, plain: &[u8], is_tree: bool) -> io::Result<SealedBlob> {
        let length = u32::try_from(plain.len()).map_err(io::Error::other)?;
        let packed = &mut self.opener.packed;
        packed.clear();
        packed.reserve(compress_bound(plain.len()));
        self.compressor.compress_to_buffer(plain, packed)?;
        let unpacked = NonZeroU32::new(length).filter(|_| is_tree || packed.len() + SAVED_MIN < plain.len());
        let content: &[u8] = if unpacked.is_some() { packed } else { plain };
        let mut bytes = self.pool.take(content.len() + OVERHEAD);
        self.opener.cipher.seal_into(content, &mut bytes);
        self.opener.open(&bytes, unpacked, &mut self.verify_buffer)?;
        if self.verify_buffer != plain {
            return Err(io::Error::other("verification failed after compressing and encrypting a blob; this node's memory may be faulty"));
        }
        Ok(SealedBlob { bytes, unpacked })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn blobs_round_trip_and_are_compressed_only_if_smaller() {
        let cipher = Arc::new(Cipher::new([7; 64]));
        let (mut sealer, mut opener) =
            (Sealer::new(cipher.clone(), BufferPool::new(usize::MAX)).unwrap(), BlobOpener::new(cipher).unwrap());
        let mut state = 1u64;
        let next = |_| {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 56) as u8
        };
        let noise: Vec<u8> = (0..20_000).map(next).collect();
        let mut read = vec![1; 7];
        let (small, same) = (&b"{}\n"[..], vec![7; 100_000]);
        for (plain, is_tree, is_compressed) in
            [(&noise[..], false, false), (small, false, false), (small, true, true), (&same[..], false, true), (&noise[..], false, false)]
        {
            let SealedBlob { bytes, unpacked } = sealer.seal(plain, is_tree).unwrap();
            assert_eq!(unpacked.map(|length| length.get() as usize), is_compressed.then_some(plain.len()));
            opener.open(&bytes, unpacked, &mut read).unwrap();
            assert!(read == plain);
            let mut changed = bytes;
            changed[20] ^= 1;
            assert!(opener.open(&changed, unpacked, &mut read).is_err());
        }
    }
}
