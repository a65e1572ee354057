//! Bit-level reading and writing, and the encoding of values with three significant digits.

use std::fmt;

/// A value rounded to three significant digits and encoded in order. Equal steps are equal ratios, within a factor of
/// ten. Zero means "no value".
///
/// Values below 1000 are exact. Above that, the error is at most 0.5%.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Code(pub u16);

/// Values below this are encoded exactly, as the value plus one.
const EXACT_LIMIT: u64 = 1000;
/// Number of codes per power of ten: mantissas 100 to 999.
const CODES_PER_DECADE: u64 = 900;

impl Code {
    pub const NONE: Code = Code(0);
    /// The largest code.
    pub const MAX: Code = Code((1 + EXACT_LIMIT + 17 * CODES_PER_DECADE) as u16);

    pub fn encode(value: u64) -> Code {
        if value < EXACT_LIMIT {
            return Code(1 + value as u16);
        }
        let mut exponent = value.ilog10() - 2;
        let power = 10u64.pow(exponent);
        let mut mantissa = value / power + u64::from(value % power >= power - power / 2);
        if mantissa == 1000 {
            mantissa = 100;
            exponent += 1;
        }
        let code = 1 + EXACT_LIMIT + u64::from(exponent - 1) * CODES_PER_DECADE + (mantissa - 100);
        Code((code as u16).min(Code::MAX.0))
    }

    pub fn value(self) -> Option<u64> {
        let code = u64::from(self.0).checked_sub(1)?;
        let Some(above) = code.checked_sub(EXACT_LIMIT) else {
            return Some(code);
        };
        let exponent = above / CODES_PER_DECADE + 1;
        let mantissa = above % CODES_PER_DECADE + 100;
        Some(mantissa.saturating_mul(10u64.saturating_pow(exponent as u32)))
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value() {
            Some(value) => write!(f, "~{value}"),
            None => f.write_str("none"),
        }
    }
}

/// Zigzag encoding keeps small magnitudes short: 0, -1, 1, -2 ... become 0, 1, 2, 3 ...
pub fn zigzag(n: i32) -> u32 {
    ((n << 1) ^ (n >> 31)) as u32
}
pub fn unzigzag(n: u32) -> i32 {
    ((n >> 1) as i32) ^ -((n & 1) as i32)
}

/// Writes bits, most significant first within each byte.
#[derive(Debug, Default)]
pub struct BitWriter {
    bytes: Vec<u8>,
    /// Bits not yet in `bytes`, at the low end.
    pending: u64,
    count: u32,
}

impl BitWriter {
    /// Writes the low `bits` (at most 32) of `value`.
    pub fn put(&mut self, value: u32, bits: u32) {
        let mask = (1u64 << bits) - 1;
        self.pending = (self.pending << bits) | (u64::from(value) & mask);
        self.count += bits;
        while self.count >= 8 {
            self.count -= 8;
            self.bytes.push((self.pending >> self.count) as u8);
        }
    }

    /// Returns the bytes, with the last one padded with zeros.
    pub fn finish(mut self) -> Vec<u8> {
        if self.count > 0 {
            self.put(0, 8 - self.count);
        }
        self.bytes
    }
}

/// The input ended in the middle of a number, or a number is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

/// Reads the bits that [`BitWriter`] wrote.
#[derive(Debug)]
pub struct BitReader<'a> {
    bytes: &'a [u8],
    /// Bits read so far.
    at: usize,
}

impl<'a> BitReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        BitReader { bytes, at: 0 }
    }

    pub fn take(&mut self, bits: u32) -> Result<u32, Malformed> {
        let mut value = 0;
        for _ in 0..bits {
            let byte = self.bytes.get(self.at / 8).ok_or(Malformed)?;
            value = (value << 1) | u32::from((byte >> (7 - self.at % 8)) & 1);
            self.at += 1;
        }
        Ok(value)
    }
}

/// Number of values per block. Each block has its own Rice parameter, fitted to its values.
const BLOCK: usize = 32;
/// Parameter that marks a block of zeros.
const ALL_ZERO: u32 = 15;
/// Maximum length of the unary prefix. Larger numbers are written verbatim.
const UNARY_MAX: u32 = 16;

/// Writes zigzag numbers below 2^18 in Rice code (Rice and Plaunt, 1971), with a four-bit parameter per block.
pub fn put_signed(out: &mut BitWriter, numbers: &[i32]) {
    for block in numbers.chunks(BLOCK) {
        let unsigned: Vec<u32> = block.iter().map(|n| zigzag(*n)).collect();
        if unsigned.iter().all(|n| *n == 0) {
            out.put(ALL_ZERO, 4);
            continue;
        }
        let cost = |k: u32| -> u32 {
            unsigned
                .iter()
                .map(|n| {
                    if n >> k < UNARY_MAX {
                        (n >> k) + 1 + k
                    } else {
                        UNARY_MAX + RAW_BITS
                    }
                })
                .sum()
        };
        let k = (0..ALL_ZERO).min_by_key(|k| cost(*k)).unwrap_or(0);
        out.put(k, 4);
        for n in unsigned {
            let ones = n >> k;
            if ones < UNARY_MAX {
                out.put((1 << (ones + 1)) - 2, ones + 1);
                out.put(n, k);
            } else {
                out.put((1 << UNARY_MAX) - 1, UNARY_MAX);
                out.put(n, RAW_BITS);
            }
        }
    }
}

/// Width in bits of a verbatim number.
const RAW_BITS: u32 = 32;

/// Reads `count` numbers written by [`put_signed`].
pub fn take_signed(input: &mut BitReader<'_>, count: usize) -> Result<Vec<i32>, Malformed> {
    let mut numbers = Vec::with_capacity(count);
    while numbers.len() < count {
        let block = (count - numbers.len()).min(BLOCK);
        let k = input.take(4)?;
        if k == ALL_ZERO {
            numbers.extend(std::iter::repeat_n(0, block));
            continue;
        }
        for _ in 0..block {
            let mut ones = 0;
            while ones < UNARY_MAX && input.take(1)? == 1 {
                ones += 1;
            }
            let n = if ones == UNARY_MAX {
                input.take(RAW_BITS)?
            } else {
                (ones << k) | input.take(k)?
            };
            numbers.push(unzigzag(n));
        }
    }
    Ok(numbers)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn three_digits_are_kept() {
        for (value, rounded) in [
            (0, 0),
            (7, 7),
            (999, 999),
            (1000, 1000),
            (1234, 1230),
            (1235, 1240),
            (99_949, 99_900),
            (99_951, 100_000),
        ] {
            assert_eq!(Code::encode(value).value(), Some(rounded), "{value}");
        }
        assert_eq!(Code::NONE.value(), None);
        assert_eq!(
            Code::encode(u64::MAX).value(),
            Some(18_400_000_000_000_000_000)
        );
    }

    proptest! {
        #[test]
        fn encoding_is_within_half_a_percent_and_preserves_order(a: u64, shift in 0u32..64, b: u64, shift_b in 0u32..64) {
            let a = a >> shift;
            let b = b >> shift_b;
            let rounded = Code::encode(a).value().unwrap();
            prop_assert!(rounded.abs_diff(a) <= a / 200, "{a} became {rounded}");
            prop_assert!(a <= b || Code::encode(a) >= Code::encode(b));
            prop_assert_eq!(Code::encode(rounded), Code::encode(a));
        }

        #[test]
        fn signed_numbers_round_trip(numbers in prop::collection::vec(prop_oneof![Just(0i32), -20i32..20, any::<i32>()], 0..300)) {
            let mut out = BitWriter::default();
            put_signed(&mut out, &numbers);
            let bytes = out.finish();
            prop_assert_eq!(take_signed(&mut BitReader::new(&bytes), numbers.len()).unwrap(), numbers);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), count in 0usize..500) {
            let _ = take_signed(&mut BitReader::new(&bytes), count);
        }
    }
}
