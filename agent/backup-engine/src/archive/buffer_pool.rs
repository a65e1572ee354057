//! A pool of large, reusable byte buffers.
//!
//! Thousands of chunk buffers are created and dropped. If they went back to the allocator, some would fragment the heap
//! between long-lived allocations, and the rest would be requested from the kernel again each time.

use std::sync::{Arc, Mutex, PoisonError};

/// Smaller buffers are not pooled, because the allocator serves them cheaply.
const POOLED_MIN: usize = 256 << 10;

#[derive(Clone)]
pub struct BufferPool {
    buffers: Arc<Mutex<Vec<Vec<u8>>>>,
    max_capacity: usize,
}

impl BufferPool {
    /// Creates a pool that drops buffers larger than `most` bytes. Otherwise a few large chunks would grow every buffer
    /// in turn.
    pub fn new(most: usize) -> Self {
        BufferPool { buffers: Arc::default(), max_capacity: most }
    }

    /// Returns a buffer with a capacity of at least `wanted` bytes. It may hold old contents.
    pub fn take(&self, wanted: usize) -> Vec<u8> {
        let known = if wanted < POOLED_MIN { None } else { self.buffers.lock().unwrap_or_else(PoisonError::into_inner).pop() };
        let mut memory = known.unwrap_or_default();
        if memory.capacity() < wanted {
            memory.clear(); // avoid copying the old contents
            memory.reserve_exact(wanted);
        }
        memory
    }

    pub fn release(&self, memory: Vec<u8>) {
        if (POOLED_MIN..=self.max_capacity).contains(&memory.capacity()) {
            self.buffers.lock().unwrap_or_else(PoisonError::into_inner).push(memory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_are_reused_and_grown() {
        let spare = BufferPool::new(4 * POOLED_MIN);
        let first = vec![7u8; POOLED_MIN];
        let address = first.as_ptr();
        spare.release(first);
        let small = spare.take(100);
        assert_ne!(small.as_ptr(), address, "a small part does not hold a large one's");
        let again = spare.take(POOLED_MIN);
        assert_eq!((again.as_ptr(), again.len()), (address, POOLED_MIN));
        spare.release(again);
        assert!(spare.take(3 * POOLED_MIN).capacity() >= 3 * POOLED_MIN);
        spare.release(vec![7; 100]);
        spare.release(vec![7; 5 * POOLED_MIN]);
        assert_eq!(spare.take(POOLED_MIN).len(), 0, "there was none left");
    }
}
