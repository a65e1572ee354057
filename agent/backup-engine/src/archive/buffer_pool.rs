//! A pool of large, reusable byte buffers.
//!
//! Thousands of chunk buffers are created and dropped. If they went back to the allocator, some would fragment the heap
//! between long-lived allocations, and the rest would be requested from the kernel again each time.

use std::sync::Arc;

use parking_lot::Mutex;

/// Smaller buffers are not pooled, because the allocator serves them cheaply.
const POOLED_MIN: usize = 256 << 10;

#[derive(Clone)]
pub struct BufferPool {
    buffers: Arc<Mutex<Vec<Vec<u8>>>>,
    max_capacity: usize,
}

impl BufferPool {
    /// Creates a pool that drops buffers larger than `max_buffer_size` bytes. Otherwise a few large chunks would grow
    /// every buffer in turn.
    pub fn new(max_buffer_size: usize) -> Self {
        BufferPool {
            buffers: Arc::default(),
            max_capacity: max_buffer_size,
        }
    }

    /// Returns a buffer with a capacity of at least `wanted` bytes. It may hold old contents.
    pub fn take(&self, wanted: usize) -> Vec<u8> {
        let pooled = if wanted < POOLED_MIN {
            None
        } else {
            self.buffers.lock().pop()
        };
        let mut buffer = pooled.unwrap_or_default();
        if buffer.capacity() < wanted {
            buffer.clear(); // avoid copying the old contents
            buffer.reserve_exact(wanted);
        }
        buffer
    }

    pub fn release(&self, buffer: Vec<u8>) {
        if (POOLED_MIN..=self.max_capacity).contains(&buffer.capacity()) {
            self.buffers.lock().push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_are_reused_and_grown() {
        let pool = BufferPool::new(4 * POOLED_MIN);
        let first = vec![7u8; POOLED_MIN];
        let address = first.as_ptr();
        pool.release(first);
        let small = pool.take(100);
        assert_ne!(
            small.as_ptr(),
            address,
            "a small request must not take a pooled buffer"
        );
        let reused = pool.take(POOLED_MIN);
        assert_eq!((reused.as_ptr(), reused.len()), (address, POOLED_MIN));
        pool.release(reused);
        assert!(pool.take(3 * POOLED_MIN).capacity() >= 3 * POOLED_MIN);
        pool.release(vec![7; 100]);
        pool.release(vec![7; 5 * POOLED_MIN]);
        assert_eq!(
            pool.take(POOLED_MIN).len(),
            0,
            "buffers that are too small or too large must not be pooled"
        );
    }
}
