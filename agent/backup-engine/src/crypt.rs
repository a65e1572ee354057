//! restic's encryption, and the SHA-256 hashes that identify files and blobs.
//!
//! A sealed message is a random 16-byte nonce, the AES-256-CTR ciphertext and a 16-byte Poly1305-AES tag.

use aes::cipher::{BlockCipherEncrypt as _, KeyInit as _, KeyIvInit as _, StreamCipher as _};
use aes::{Aes128, Aes256};
use ctr::Ctr128BE;
use poly1305::Poly1305;
use poly1305::universal_hash::UniversalHash as _;
use rand::TryRng as _;
use ring::digest::{SHA256, digest};
use rustic_core::Id;
use rustic_core::repofile::MasterKey;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

const NONCE_LEN: usize = 16;
const TAG_LEN: usize = 16;
/// Bytes that encryption adds to a message.
pub const OVERHEAD: usize = NONCE_LEN + TAG_LEN;
/// The tag is computed over multiples of this many bytes, which is much faster than block by block.
const TAG_STRIDE: usize = 64;
const LENGTHS: &str = "keys and nonces have fixed lengths";

/// A SHA-256 hash.
pub type Checksum = [u8; 32];

pub fn sha256(content: &[u8]) -> Checksum {
    digest(&SHA256, content)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}

pub fn id_of(content: &[u8]) -> Id {
    Id::new(sha256(content))
}

/// A 64-byte key: 32 bytes for encryption and 32 for authentication (the AES key `k` and the Poly1305 key `r`).
pub struct Cipher(Zeroizing<[u8; 64]>);

impl Cipher {
    pub fn new(key: [u8; 64]) -> Self {
        Cipher(Zeroizing::new(key))
    }

    /// Returns `None` if `key` has the wrong length.
    pub fn from_master_key(key: &MasterKey) -> Option<Self> {
        let parts = [key.encrypt.as_slice(), &key.mac.k, &key.mac.r].concat();
        Some(Cipher(Zeroizing::new(parts.try_into().ok()?)))
    }

    fn stream(&self, nonce: &[u8]) -> Ctr128BE<Aes256> {
        Ctr128BE::new_from_slices(&self.0[..32], nonce).expect(LENGTHS)
    }

    fn tag(&self, nonce: &[u8], content: &[u8]) -> [u8; TAG_LEN] {
        let mut key = Zeroizing::new([0u8; 32]);
        let (polynomial, one_time_key) = key.split_at_mut(16);
        polynomial.copy_from_slice(&self.0[48..]);
        one_time_key.copy_from_slice(nonce);
        let aes = Aes128::new_from_slice(&self.0[32..48]).expect(LENGTHS);
        aes.encrypt_block(one_time_key.try_into().expect(LENGTHS));
        let mut mac = Poly1305::new((&*key).into());
        let (aligned, rest) = content.split_at(content.len() - content.len() % TAG_STRIDE);
        mac.update_padded(aligned); // whole blocks: nothing is padded
        mac.compute_unpadded(rest).into()
    }

    pub fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        self.seal_into(plain, &mut sealed);
        sealed
    }

    /// Encrypts `plain` into `sealed`, replacing its contents.
    pub fn seal_into(&self, plain: &[u8], sealed: &mut Vec<u8>) {
        sealed.resize(plain.len() + OVERHEAD, 0);
        let (nonce, rest) = sealed.split_at_mut(NONCE_LEN);
        let (content, tag) = rest.split_at_mut(plain.len());
        rand::rngs::SysRng
            .try_fill_bytes(nonce)
            .expect("the OS random number generator is available");
        self.stream(nonce).apply_keystream_b2b(plain, content);
        tag.copy_from_slice(&self.tag(nonce, content));
    }

    /// Decrypts a message. Returns `None` if it was sealed with another key or modified.
    pub fn open(&self, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut plain = Zeroizing::new(Vec::new());
        self.open_into(sealed, &mut plain).map(|()| plain)
    }

    /// Like [`Cipher::open`], but replaces the contents of `plain`.
    pub fn open_into(&self, sealed: &[u8], plain: &mut Vec<u8>) -> Option<()> {
        let (nonce, rest) = sealed.split_at_checked(NONCE_LEN)?;
        let (content, tag) = rest.split_at_checked(rest.len().checked_sub(TAG_LEN)?)?;
        if !bool::from(self.tag(nonce, content).ct_eq(tag)) {
            return None;
        }
        plain.resize(content.len(), 0);
        self.stream(nonce).apply_keystream_b2b(content, plain);
        Some(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use aes256ctr_poly1305aes::aead::AeadInPlace as _;
    use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};

    use super::*;

    #[test]
    fn ciphertext_matches_the_reference_library_for_any_length() {
        let ours = Cipher::new([7; 64]);
        let theirs = Aes256CtrPoly1305Aes::new(Key::from_slice(&[7; 64]));
        for length in [0, 1, 15, 16, 17, 63, 64, 65, 200, 1000] {
            let mut plain: Vec<u8> = (0..length).map(|n| n as u8).collect();
            let sealed = ours.seal(&plain);
            let (nonce, rest) = sealed.split_at(NONCE_LEN);
            let (content, tag) = rest.split_at(length);
            let expected = theirs
                .encrypt_in_place_detached(nonce.into(), b"", &mut plain)
                .unwrap();
            assert!(plain == content && expected[..] == *tag, "{length}");
        }
    }

    #[test]
    fn sealed_message_opens_only_with_its_key() {
        let key = Cipher::new([7; 64]);
        let mut sealed = key.seal(b"lock");
        assert_eq!(**key.open(&sealed).unwrap(), *b"lock");
        assert!(Cipher::new([8; 64]).open(&sealed).is_none());
        sealed[20] ^= 1;
        assert!(key.open(&sealed).is_none() && key.open(b"short").is_none());
    }
}
