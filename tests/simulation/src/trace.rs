//! The trace of a run: a hash of all events, and the most recent ones as text.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Number of lines kept to show with a violation.
const TAIL: usize = 60;

/// The trace of one run.
#[derive(Debug)]
pub struct Trace {
    inner: Mutex<Inner>,
    print: bool,
}

#[derive(Debug)]
struct Inner {
    hash: u64,
    events: u64,
    tail: VecDeque<String>,
}

impl Trace {
    /// Creates an empty trace. If `print` is set, every line also goes to standard output.
    pub fn new(print: bool) -> Self {
        Self {
            inner: Mutex::new(Inner {
                hash: 0xcbf2_9ce4_8422_2325,
                events: 0,
                tail: VecDeque::new(),
            }),
            print,
        }
    }

    /// Adds a line.
    pub fn line(&self, line: String) {
        if self.print {
            println!("{line}");
        }
        let mut inner = self.inner.lock();
        for byte in line.bytes() {
            inner.hash = (inner.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        inner.events += 1;
        if inner.tail.len() == TAIL {
            inner.tail.pop_front();
        }
        inner.tail.push_back(line);
    }

    /// Returns the hash and the number of all lines so far.
    pub fn summary(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.hash, inner.events)
    }

    /// The last lines.
    pub fn tail(&self) -> Vec<String> {
        self.inner.lock().tail.iter().cloned().collect()
    }
}
