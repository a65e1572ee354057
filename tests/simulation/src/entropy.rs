//! Derives all randomness of a run from its seed.
//!
//! The code under test gets its randomness through injected interfaces. But tokio's `select!` and the standard
//! library's hash maps call the operating system, so this binary overrides `getrandom`. It generates bytes from the
//! seed once [`seed_process`] has been called, and calls the kernel before that. Each process runs only one seed,
//! because tokio mixes a process-wide runtime counter into its own seed.

use std::sync::atomic::{AtomicU64, Ordering};

/// State of the process-wide generator; 0 means that calls go to the kernel.
static PROCESS: AtomicU64 = AtomicU64::new(0);

/// Makes `getrandom` in this process deterministic from `seed`.
pub fn seed_process(seed: u64) {
    PROCESS.store(mix(seed) | 1, Ordering::SeqCst);
}

/// Overrides the C library's `getrandom` for everything linked into this binary.
///
/// # Safety
/// As for the original, `buf` must be valid for `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(
    buf: *mut libc::c_void,
    len: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    let mut state = PROCESS.load(Ordering::SeqCst);
    if state == 0 {
        // SAFETY: the caller guarantees that `buf` is valid for `len` bytes.
        return unsafe { libc::syscall(libc::SYS_getrandom, buf, len, flags) as libc::ssize_t };
    }
    for at in 0..len {
        state = state.wrapping_add(GOLDEN);
        // SAFETY: `at` is below `len`, and the caller guarantees that `buf` is valid for `len` bytes.
        unsafe { buf.cast::<u8>().add(at).write(mix(state) as u8) };
    }
    PROCESS.store(state | 1, Ordering::SeqCst);
    len as libc::ssize_t
}

const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

fn mix(state: u64) -> u64 {
    let mut z = state;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// A small seeded generator (SplitMix64). Each component of the world has its own, so that extra draws by one do not
/// affect the others.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates the generator for one component of the run of `seed`.
    pub fn new(seed: u64, stream: u64) -> Self {
        Self(mix(
            mix(seed.wrapping_add(GOLDEN)) ^ stream.wrapping_mul(GOLDEN)
        ))
    }

    pub fn u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }

    /// Returns a number in `range`, which must not be empty.
    pub fn range(&mut self, range: std::ops::Range<u64>) -> u64 {
        range.start + self.u64() % (range.end - range.start)
    }

    /// Returns true with a probability of `percent`, which may be fractional.
    pub fn chance(&mut self, percent: f64) -> bool {
        ((self.u64() >> 11) as f64 / (1u64 << 53) as f64) * 100.0 < percent
    }

    /// Returns a random element of `items`.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        if items.is_empty() {
            None
        } else {
            items.get(self.range(0..items.len() as u64) as usize)
        }
    }
}
