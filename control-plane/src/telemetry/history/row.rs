//! The mean and peak of each gauge of one subject over one step, and their stored form.
//!
//! A row is the start of the step in minutes (`u32`), the number of observations (`u16`), a bit for each gauge that has
//! a value (`u32`), and then a 16-bit mean and peak for each of those gauges. All numbers are little-endian.

use optimus_common::gauge::{Gauge, Gauges};

const HEADER_LEN: usize = 10;
const VALUE_LEN: usize = 4;
const _: () = assert!(
    Gauge::ALL.len() <= u32::BITS as usize,
    "every gauge needs a bit in the mask"
);

/// The low bits of an `f32` that are not stored. The remaining 10 bits of its fraction are accurate to 0.05%.
const DROPPED_BITS: u32 = 13;
/// The offset of the stored exponent. Values from 2^-17 to 2^47 can be stored.
const EXPONENT_OFFSET: u32 = 110 << 10;

/// A weighted mean and a peak.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Aggregate {
    sum: f64,
    weight: u32,
    peak: f32,
}

impl Aggregate {
    pub fn add(&mut self, other: Aggregate) {
        self.sum += other.sum;
        self.weight = self.weight.saturating_add(other.weight);
        self.peak = self.peak.max(other.peak);
    }

    pub fn mean(&self) -> f64 {
        self.sum / f64::from(self.weight)
    }

    pub fn peak(&self) -> f64 {
        self.peak.into()
    }
}

/// A row that is being built.
#[derive(Debug, Clone, Default)]
pub(super) struct RowBuilder([Aggregate; Gauge::ALL.len()]);

impl RowBuilder {
    pub fn observe(&mut self, gauges: &Gauges) {
        for (gauge, value) in gauges.iter() {
            self.0[gauge as usize].add(Aggregate {
                sum: value,
                weight: 1,
                peak: value as f32,
            });
        }
    }

    pub fn merge(&mut self, row: &Row<'_>) {
        for (aggregate, gauge) in self.0.iter_mut().zip(Gauge::ALL) {
            aggregate.add(row.get(*gauge).unwrap_or_default());
        }
    }

    pub fn get(&self, gauge: Gauge) -> Option<Aggregate> {
        Some(self.0[gauge as usize]).filter(|aggregate| aggregate.weight > 0)
    }

    pub fn encode(&self, minute: u32, into: &mut Vec<u8>) {
        let measured = || {
            self.0
                .iter()
                .enumerate()
                .filter(|(_, aggregate)| aggregate.weight > 0)
        };
        let count = measured()
            .map(|(_, aggregate)| aggregate.weight)
            .max()
            .unwrap_or(0);
        into.extend(minute.to_le_bytes());
        into.extend(u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes());
        into.extend(
            measured()
                .fold(0_u32, |mask, (id, _)| mask | (1 << id))
                .to_le_bytes(),
        );
        for (_, aggregate) in measured() {
            into.extend(pack(aggregate.mean() as f32).to_le_bytes());
            into.extend(pack(aggregate.peak).to_le_bytes());
        }
    }
}

/// A stored row.
pub(super) struct Row<'a> {
    /// The start of the step, in minutes since 1970.
    pub minute: u32,
    count: u16,
    mask: u32,
    values: &'a [u8],
}

impl<'a> Row<'a> {
    /// Decodes consecutive rows.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Row<'a>> {
        std::iter::from_fn(move || {
            let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>()?;
            let mask = u32::from_le_bytes([header[6], header[7], header[8], header[9]]);
            let (values, rest) = rest.split_at_checked(mask.count_ones() as usize * VALUE_LEN)?;
            bytes = rest;
            let minute = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
            Some(Row {
                minute,
                count: u16::from_le_bytes([header[4], header[5]]),
                mask,
                values,
            })
        })
    }

    pub fn get(&self, gauge: Gauge) -> Option<Aggregate> {
        let bit = 1_u32 << (gauge as u8);
        if self.mask & bit == 0 {
            return None;
        }
        let offset = (self.mask & (bit - 1)).count_ones() as usize * VALUE_LEN;
        let value = |at: usize| unpack(u16::from_le_bytes([self.values[at], self.values[at + 1]]));
        Some(Aggregate {
            sum: f64::from(value(offset)) * f64::from(self.count),
            weight: self.count.into(),
            peak: value(offset + 2),
        })
    }
}

/// Rounds a value to an unsigned 16-bit float. Values outside its range are clamped.
fn pack(value: f32) -> u16 {
    let rounded = (value.max(0.0).abs().to_bits() + (1 << (DROPPED_BITS - 1))) >> DROPPED_BITS;
    u16::try_from(rounded.saturating_sub(EXPONENT_OFFSET)).unwrap_or(u16::MAX)
}

fn unpack(packed: u16) -> f32 {
    if packed == 0 {
        0.0
    } else {
        f32::from_bits((u32::from(packed) + EXPONENT_OFFSET) << DROPPED_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_accurate_to_a_two_thousandth_and_counts_are_exact() {
        for value in [0.003_f32, 0.1, 99.9, 123_456.0, 7.3e9, 6.0e13] {
            assert!(
                (unpack(pack(value)) / value - 1.0).abs() < 0.0005,
                "{value}"
            );
        }
        assert!(
            (0..=2048_u16)
                .map(f32::from)
                .all(|count| unpack(pack(count)) == count)
        );
        assert_eq!(
            [pack(-5.0), pack(-0.0), pack(1e-9), pack(f32::MAX)],
            [0, 0, 0, u16::MAX]
        );
    }

    #[test]
    fn stored_form_does_not_change() {
        let mut row = RowBuilder::default();
        row.observe(
            &Gauges::default()
                .with(Gauge::Cpu, 1.0)
                .with(Gauge::Memory, 0.0),
        );
        row.observe(&Gauges::default().with(Gauge::Cpu, 3.0));
        let mut bytes = Vec::new();
        row.encode(0x0102, &mut bytes);
        assert_eq!(
            bytes,
            [
                2, 1, 0, 0, 2, 0, 0x11, 0, 0, 0, 0, 0x48, 0, 0x4a, 0, 0, 0, 0
            ]
        );
        assert_eq!(Row::decode_all(&bytes).count(), 1);
        assert_eq!(Row::decode_all(&bytes[..bytes.len() - 1]).count(), 0);
    }
}
