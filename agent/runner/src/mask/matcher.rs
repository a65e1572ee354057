//! Searches for many patterns at once, at a cost that hardly depends on their number.
//!
//! The search reads only one short sample (a q-gram) every `stride` bytes. Every pattern is long enough to contain one
//! of those samples wherever it starts, so an index of each pattern's first `stride` q-grams finds every occurrence.
//! A bit set in front of that index rejects nearly all samples. The runner cannot use a library for this, because it
//! must stay small.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

/// An odd multiplier that spreads a sample over the high bits of its hash (Fibonacci hashing).
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// Bounds the index, which has one entry for each pattern and each byte of the stride.
const STRIDE_MAX: usize = 24;
/// Keeps the bit set within the CPU's first-level cache.
const FILTER_WORDS_MAX: usize = 4096;
const FILTER_WORDS_PER_SAMPLE: usize = 8;

#[derive(Default)]
pub struct Matcher {
    /// Sorted. None is empty or contains a newline.
    patterns: Vec<Vec<u8>>,
    longest: usize,
    /// The multiplier that hashes a sample, from [`multiplier_for`].
    multiplier: u64,
    stride: usize,
    /// Sorted by hash, and then so that the leftmost and longest match comes first.
    samples: Vec<Sample>,
    /// Holds the hashes of `samples`, and of the first two bytes of each pattern.
    filter: Filter,
}

/// A q-gram of a pattern.
struct Sample {
    hash: u64,
    pattern: u32,
    offset: u8,
}

/// A set of hashes that may report false positives.
#[derive(Default)]
struct Filter {
    words: Vec<u64>,
    /// The shift that turns a hash into an index of `words`.
    shift: u32,
}

impl Matcher {
    pub fn new(patterns: BTreeSet<String>) -> Self {
        let patterns: Vec<Vec<u8>> = patterns.into_iter().map(String::into_bytes).collect();
        let Some(shortest) = patterns.iter().map(Vec::len).min() else {
            return Matcher::default();
        };
        // Longer samples occur less often by chance, and shorter ones allow a longer stride.
        let sample_length = (shortest / 3).clamp(4, 8).min(shortest);
        let stride = (shortest - sample_length + 1).min(STRIDE_MAX);
        let multiplier = multiplier_for(sample_length);
        let mut filter = Filter::new(patterns.len() * stride);
        let mut samples = Vec::with_capacity(patterns.len() * stride);
        for (index, pattern) in patterns.iter().enumerate() {
            filter.insert(hash(pattern, multiplier_for(2)));
            for offset in 0..stride {
                let hash = hash(&pattern[offset..], multiplier);
                filter.insert(hash);
                samples.push(Sample {
                    hash,
                    pattern: index as u32,
                    offset: offset as u8,
                });
            }
        }
        // Of two patterns that match at one position, the longer sorts later.
        samples.sort_unstable_by_key(|s| (s.hash, Reverse(s.offset), Reverse(s.pattern)));
        Matcher {
            longest: patterns.iter().map(Vec::len).max().unwrap_or(0),
            patterns,
            multiplier,
            stride,
            samples,
            filter,
        }
    }

    /// Returns the leftmost and longest match that starts at or after `from`.
    pub fn find(&self, text: &[u8], from: usize) -> Option<Range<usize>> {
        let mut at = from + self.stride.checked_sub(1)?;
        loop {
            at = self.skip_rejected(text, at);
            if at >= text.len() {
                return None;
            }
            if let Some(found) = self.match_around(text, at) {
                return Some(found);
            }
            at += self.stride;
        }
    }

    /// Returns the first position from `from` on at which the rest of `text` is the start of a longer pattern, or the
    /// length of `text`.
    pub fn incomplete_match(&self, text: &[u8], from: usize) -> usize {
        let mut found = text.len();
        for at in (from.max(text.len().saturating_sub(self.longest))..text.len()).rev() {
            let rest = &text[at..];
            match rest {
                [b'\n', ..] => break,
                [first, second, ..] => {
                    let pair = u64::from(*first) | (u64::from(*second) << 8);
                    if !self.filter.contains(pair.wrapping_mul(multiplier_for(2))) {
                        continue;
                    }
                }
                _ => {}
            }
            let next = self.patterns.partition_point(|known| **known <= *rest);
            if self.patterns.get(next).is_some_and(|p| p.starts_with(rest)) {
                found = at;
            }
        }
        found
    }

    /// Advances `at` past the samples that the filter rejects. Nearly all of the search time is spent here.
    fn skip_rejected(&self, text: &[u8], mut at: usize) -> usize {
        let Some(last) = text.len().checked_sub(8) else {
            return at;
        };
        while at <= last {
            // SAFETY: `at + 8` is at most the length of `text`, and the read needs no alignment.
            let word = unsafe { *text.as_ptr().wrapping_add(at).cast::<[u8; 8]>() };
            let hash = u64::from_le_bytes(word).wrapping_mul(self.multiplier);
            if self.filter.contains(hash) {
                break;
            }
            at = at.wrapping_add(self.stride);
        }
        at
    }

    /// Returns the leftmost and longest match that contains the sample at `at`.
    fn match_around(&self, text: &[u8], at: usize) -> Option<Range<usize>> {
        let hash = hash(&text[at..], self.multiplier);
        if !self.filter.contains(hash) {
            return None;
        }
        let first = self.samples.partition_point(|sample| sample.hash < hash);
        self.samples[first..]
            .iter()
            .take_while(|sample| sample.hash == hash)
            .find_map(|sample| {
                let start = at - usize::from(sample.offset);
                let pattern = &self.patterns[sample.pattern as usize];
                text[start..]
                    .starts_with(pattern)
                    .then_some(start..start + pattern.len())
            })
    }
}

/// Returns the multiplier for samples of `length` bytes. The further bytes of a word overflow out of the product.
const fn multiplier_for(length: usize) -> u64 {
    MULTIPLIER << (64 - 8 * length)
}

/// Hashes the sample at the start of `bytes`.
fn hash(bytes: &[u8], multiplier: u64) -> u64 {
    let mut word = [0; 8];
    let length = bytes.len().min(8);
    word[..length].copy_from_slice(&bytes[..length]);
    u64::from_le_bytes(word).wrapping_mul(multiplier)
}

impl Filter {
    fn new(samples: usize) -> Self {
        let words = (samples * FILTER_WORDS_PER_SAMPLE)
            .next_power_of_two()
            .min(FILTER_WORDS_MAX);
        Filter {
            words: vec![0; words],
            shift: 64 - words.ilog2(),
        }
    }

    fn insert(&mut self, hash: u64) {
        self.words[(hash >> self.shift) as usize] |= Self::bit(hash);
    }

    #[inline(always)]
    fn contains(&self, hash: u64) -> bool {
        self.words[hash.wrapping_shr(self.shift) as usize] & Self::bit(hash) != 0
    }

    /// Chooses a bit by the part of the hash below the largest word index.
    #[inline(always)]
    fn bit(hash: u64) -> u64 {
        1 << ((hash >> (58 - FILTER_WORDS_MAX.ilog2())) & 63)
    }
}
