//! Cryptographic randomness from the kernel.

use optimus_common::env::Entropy;

/// An entropy source backed by `getrandom(2)`.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostEntropy;

impl Entropy for HostEntropy {
    /// # Panics
    /// Panics if the kernel provides no randomness. Continuing would produce guessable secrets, so this is not
    /// recoverable.
    fn fill(&self, bytes: &mut [u8]) {
        use rand::TryRng as _;
        rand::rngs::SysRng
            .try_fill_bytes(bytes)
            .expect("getrandom(2) works on every kernel we run on");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_draws_differ() {
        let mut a = [0u8; 32];
        let mut b = [0u8; 32];
        HostEntropy.fill(&mut a);
        HostEntropy.fill(&mut b);
        assert_ne!(a, b);
    }
}
