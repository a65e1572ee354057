//! Compact columnar encoding of a few minutes of one subject's rows, with one column per metric.
//!
//! ```text
//!   version u8 | rows u16 | columns u8 | first time u64 (ms) | id u8 per column | bits | crc32
//!   bits: second differences of the times (in tenths of a second), then for each column the first code and the differences
//! ```
//!
//! Slowly changing values cost a bit or two, and constant ones almost nothing (see [`super::bits`]). The design follows
//! Gorilla (Pelkonen et al., VLDB 2015), with codes instead of floats and Rice coding instead of fixed windows.

use optimus_common::Timestamp;

use super::Metric;
use super::bits::{BitReader, BitWriter, Code, Malformed, put_signed, take_signed};

const VERSION: u8 = 1;
/// Maximum rows per chunk: five minutes at one row per second.
pub const ROWS_MAX: usize = 300;
/// Timestamp resolution.
const TICK_MS: u64 = 100;
const HEADER_LEN: usize = 12;

/// All metrics of one subject at one time, with [`Code::NONE`] for missing values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub at: Timestamp,
    /// In the order of [`Metric::ALL`].
    pub codes: Vec<Code>,
}

impl Row {
    pub fn empty(at: Timestamp) -> Row {
        Row {
            at,
            codes: vec![Code::NONE; Metric::ALL.len()],
        }
    }
    pub fn set(&mut self, metric: Metric, value: u64) {
        if let Some(column) = column_index(metric) {
            self.codes[column] = Code::encode(value);
        }
    }
    pub fn get(&self, metric: Metric) -> Option<u64> {
        self.codes.get(column_index(metric)?)?.value()
    }
}

fn column_index(metric: Metric) -> Option<usize> {
    Metric::ALL.iter().position(|m| *m == metric)
}

/// Failure to decode a chunk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    #[error("unsupported chunk version {0}; this build reads version {VERSION}")]
    Version(u8),
    #[error("chunk of {0} bytes is too short")]
    Short(usize),
    #[error("checksum mismatch: stored {stored:08x}, computed {computed:08x}")]
    Checksum { stored: u32, computed: u32 },
    #[error("malformed chunk")]
    Malformed,
}

impl From<Malformed> for ChunkError {
    fn from(_: Malformed) -> Self {
        ChunkError::Malformed
    }
}

/// Encodes rows, which must be in time order. Rows beyond [`ROWS_MAX`] are ignored.
pub fn encode(rows: &[Row]) -> Vec<u8> {
    let rows = &rows[..rows.len().min(ROWS_MAX)];
    let columns: Vec<usize> = (0..Metric::ALL.len())
        .filter(|c| rows.iter().any(|r| r.codes[*c] != Code::NONE))
        .collect();
    let first = rows.first().map_or(0, |r| r.at.0);
    let mut out = vec![VERSION];
    out.extend((rows.len() as u16).to_le_bytes());
    out.push(columns.len() as u8);
    out.extend(first.to_le_bytes());
    out.extend(columns.iter().map(|c| Metric::ALL[*c] as u8));
    let mut bits = BitWriter::default();
    let ticks: Vec<i64> = rows
        .iter()
        .map(|r| ((r.at.0.saturating_sub(first) + TICK_MS / 2) / TICK_MS) as i64)
        .collect();
    let steps: Vec<i64> = std::iter::once(0)
        .chain(ticks.windows(2).map(|w| w[1] - w[0]))
        .collect();
    put_signed(
        &mut bits,
        &steps
            .windows(2)
            .map(|w| clamp(w[1] - w[0]))
            .collect::<Vec<_>>(),
    );
    for column in columns {
        let codes: Vec<i32> = rows.iter().map(|r| i32::from(r.codes[column].0)).collect();
        bits.put(codes.first().map_or(0, |c| *c as u32), 16);
        put_signed(
            &mut bits,
            &codes.windows(2).map(|w| w[1] - w[0]).collect::<Vec<_>>(),
        );
    }
    out.extend(bits.finish());
    let checksum = crc32fast::hash(&out);
    out.extend(checksum.to_le_bytes());
    out
}

/// Clamps a time step to the encodable range. Real steps are never years long.
fn clamp(n: i64) -> i32 {
    n.clamp(i64::from(i32::MIN / 2), i64::from(i32::MAX / 2)) as i32
}

/// Decodes the output of [`encode`]. Metrics that this build does not know are skipped.
pub fn decode(bytes: &[u8]) -> Result<Vec<Row>, ChunkError> {
    let Some((body, checksum)) = bytes
        .split_last_chunk::<4>()
        .filter(|(body, _)| body.len() >= HEADER_LEN)
    else {
        return Err(ChunkError::Short(bytes.len()));
    };
    let stored = u32::from_le_bytes(*checksum);
    let computed = crc32fast::hash(body);
    if stored != computed {
        return Err(ChunkError::Checksum { stored, computed });
    }
    let (head, rest) = body.split_at(HEADER_LEN);
    if head[0] != VERSION {
        return Err(ChunkError::Version(head[0]));
    }
    let count = usize::from(u16::from_le_bytes([head[1], head[2]]));
    let columns = usize::from(head[3]);
    if count > ROWS_MAX || rest.len() < columns {
        return Err(ChunkError::Malformed);
    }
    let mut first = [0; 8];
    first.copy_from_slice(&head[4..HEADER_LEN]);
    let first = u64::from_le_bytes(first);
    let (ids, rest) = rest.split_at(columns);
    let mut bits = BitReader::new(rest);
    let mut rows = Vec::with_capacity(count);
    let mut at = 0i64;
    let mut step = 0i64;
    for (n, second_difference) in std::iter::once(0)
        .chain(take_signed(&mut bits, count.saturating_sub(1))?)
        .take(count)
        .enumerate()
    {
        if n > 0 {
            step += i64::from(second_difference);
            at += step;
        }
        let ms = u64::try_from(at)
            .map_err(|_| ChunkError::Malformed)?
            .saturating_mul(TICK_MS);
        rows.push(Row::empty(Timestamp(first.saturating_add(ms))));
    }
    for id in ids {
        let mut code = bits.take(16)? as i32;
        let column = Metric::from_id(*id).and_then(column_index);
        let steps = take_signed(&mut bits, count.saturating_sub(1))?;
        for (row, step) in rows.iter_mut().zip(std::iter::once(0).chain(steps)) {
            code = code.checked_add(step).ok_or(ChunkError::Malformed)?;
            let code = u16::try_from(code)
                .ok()
                .filter(|c| *c <= Code::MAX.0)
                .ok_or(ChunkError::Malformed)?;
            if let Some(column) = column {
                row.codes[column] = Code(code);
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: u64 = 1_800_000_000_000;

    fn rows(count: usize, value: impl Fn(usize, Metric) -> Option<u64>) -> Vec<Row> {
        let row = |n: usize| {
            let mut row = Row::empty(Timestamp(START + n as u64 * 1000));
            for metric in Metric::ALL {
                if let Some(value) = value(n, *metric) {
                    row.set(*metric, value);
                }
            }
            row
        };
        (0..count).map(row).collect()
    }

    /// Simulates a busy web process: noisy CPU, memory and traffic, with the other metrics idle.
    fn busy(n: usize, metric: Metric) -> Option<u64> {
        let noise = |share: u64| hash_noise(n as u64, metric as u64) % (share + 1);
        Some(match metric {
            Metric::Cpu => 200 + noise(60),
            Metric::CpuThrottled => 0,
            Metric::MemoryWorking => 180_000_000 + noise(4_000_000),
            Metric::Memory => 230_000_000 + noise(4_000_000),
            Metric::MemoryPeak => 260_000_000,
            Metric::OomKills => 0,
            Metric::Pids => 12,
            Metric::Fds => 40 + noise(8),
            Metric::IoRead => 0,
            Metric::IoWrite => {
                if n.is_multiple_of(10) {
                    8192
                } else {
                    0
                }
            }
            Metric::NetReceive => 90_000 + noise(30_000),
            Metric::NetTransmit => 900_000 + noise(300_000),
            Metric::PressureCpu => noise(9),
            Metric::PressureMemory | Metric::PressureIo => 0,
            _ => return None,
        })
    }

    fn hash_noise(a: u64, b: u64) -> u64 {
        let mut x = a.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ b.wrapping_mul(0xD1B5_4A32_D192_ED03);
        x ^= x >> 29;
        x = x.wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x ^ (x >> 32)
    }

    #[test]
    fn busy_process_encodes_to_under_0_8_bytes_per_sample() {
        let rows = rows(ROWS_MAX, busy);
        let bytes = encode(&rows);
        let samples = rows
            .iter()
            .flat_map(|r| &r.codes)
            .filter(|c| **c != Code::NONE)
            .count();
        assert!(
            bytes.len() as f64 <= 0.8 * samples as f64,
            "{} bytes for {samples} samples",
            bytes.len()
        );
        assert_eq!(decode(&bytes).unwrap(), rows);
    }

    #[test]
    fn idle_process_encodes_to_few_bytes() {
        let rows = rows(ROWS_MAX, |_, metric| Some(u64::from(metric as u8) * 1000));
        assert!(encode(&rows).len() < 200, "{} bytes", encode(&rows).len());
    }

    #[test]
    fn empty_and_single_row_chunks_round_trip() {
        assert_eq!(decode(&encode(&[])).unwrap(), []);
        let one = rows(1, busy);
        assert_eq!(decode(&encode(&one)).unwrap(), one);
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let bytes = encode(&rows(20, busy));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(decode(&bad), Err(ChunkError::Checksum { .. })),
                "bit {bit}"
            );
        }
    }

    proptest! {
        #[test]
        fn any_rows_round_trip(
            start in 0u64..4_000_000_000_000,
            rows in prop::collection::vec((0u64..100_000, prop::collection::vec(0u16..=Code::MAX.0, Metric::ALL.len())), 0..ROWS_MAX),
        ) {
            let mut at = start;
            let rows: Vec<Row> = rows.into_iter().map(|(step, codes)| {
                at += step * TICK_MS;
                Row { at: Timestamp(at), codes: codes.into_iter().map(Code).collect() }
            }).collect();
            prop_assert_eq!(decode(&encode(&rows)).unwrap(), rows);
        }

        #[test]
        fn arbitrary_bytes_with_valid_checksum_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 12..300)) {
            bytes[0] = VERSION;
            let checksum = crc32fast::hash(&bytes);
            bytes.extend(checksum.to_le_bytes());
            let _ = decode(&bytes);
        }
    }
}
