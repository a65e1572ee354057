//! A pool of large, reusable byte buffers.
//!
//! Thousands of chunk buffers are created and dropped. If they went back to the allocator, some would fragment the heap
//! between long-lived allocations, and the rest would be requested from the kernel again each time.

use std::sync::{Arc, Mutex, PoisonError};

/// Smaller buffers are not pooled, because the allocator serves them cheaply.
const LEAST: usize = 256 << 10;

#[derive(Clone)]
pub struct Spare {
    held: Arc<Mutex<Vec<Vec<u8>>>>,
    most: usize,
}

impl Spare {
    /// Creates a pool that drops buffers larger than `most` bytes. Otherwise a few large chunks would grow every buffer
    /// in turn.
    pub fn new(most: usize) -> Self {
        Spare { held: Arc::default(), most }
    }

    /// Returns a buffer with a capacity of at least `wanted` bytes. It may hold old contents.
    pub fn take(&self, wanted: usize) -> Vec<u8> {
        let known = if wanted < LEAST { None } else { self.held.lock().unwrap_or_else(PoisonError::into_inner).pop() };
        let mut memory = known.unwrap_or_default();
        if memory.capacity() < wanted {
            memory.clear(); // avoid copying the old contents
            memory.reserve_exact(wanted);
        }
        memory
    }

    pub fn give(&self, memory: Vec<u8>) {
        if (LEAST..=self.most).contains(&memory.capacity()) {
            self.held.lock().unwrap_or_else(PoisonError::into_inner).push(memory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_memory_is_used_again_and_grows_to_what_is_wanted() {
        let spare = Spare::new(4 * LEAST);
        let first = vec![7u8; LEAST];
        let address = first.as_ptr();
        spare.give(first);
        let small = spare.take(100);
        assert_ne!(small.as_ptr(), address, "a small part does not hold a large one's");
        let again = spare.take(LEAST);
        assert_eq!((again.as_ptr(), again.len()), (address, LEAST));
        spare.give(again);
        assert!(spare.take(3 * LEAST).capacity() >= 3 * LEAST);
        spare.give(vec![7; 100]);
        spare.give(vec![7; 5 * LEAST]);
        assert_eq!(spare.take(LEAST).len(), 0, "there was none left");
    }
}
