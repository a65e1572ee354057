//! Restores a page from its image in the WAL, which `wal_compression` may have compressed.

use crate::wal::payload::{Compression, Cursor, Image};
use crate::wal::records::PAGE_SIZE;

pub(super) fn page_of(image: Image<'_>) -> Option<Vec<u8>> {
    let mut page = match image.compression {
        Compression::None => image.bytes.to_vec(),
        Compression::Pglz => expand_pglz(Cursor(image.bytes))?,
        Compression::Lz4 => expand_lz4(Cursor(image.bytes))?,
        Compression::Zstd => zstd::bulk::decompress(image.bytes, PAGE_SIZE).ok()?,
    };
    let hole = PAGE_SIZE.checked_sub(page.len())?;
    let at = Some(image.hole_offset).filter(|at| *at <= page.len())?;
    page.splice(at..at, std::iter::repeat_n(0, hole));
    Some(page)
}

/// Appends `length` bytes from `distance` before the end. They may overlap the appended ones.
fn repeat(output: &mut Vec<u8>, distance: usize, length: usize) -> Option<()> {
    let start =
        (output.len().checked_sub(distance)).filter(|_| output.len() + length <= PAGE_SIZE)?;
    for index in start..start + length {
        output.push(*output.get(index)?);
    }
    Some(())
}

/// Each bit of a control byte says whether the next item is a repetition or a plain byte.
fn expand_pglz(mut input: Cursor<'_>) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(PAGE_SIZE);
    while let Some(control) = input.u8() {
        for bit in 0..8 {
            let Some(first) = input.u8() else { break };
            if (control >> bit) & 1 == 0 {
                output.push(first);
                continue;
            }
            let distance = (usize::from(first >> 4) << 8) | usize::from(input.u8()?);
            let extra = if first & 15 == 15 { input.u8()? } else { 0 };
            repeat(
                &mut output,
                distance,
                3 + usize::from(first & 15) + usize::from(extra),
            )?;
        }
    }
    Some(output)
}

/// Each token has the lengths of some plain bytes and of a repetition. The last has no repetition.
fn expand_lz4(mut input: Cursor<'_>) -> Option<Vec<u8>> {
    let length = |nibble: u8, input: &mut Cursor<'_>| {
        let mut total = usize::from(nibble);
        let mut has_more = nibble == 15;
        while has_more {
            let extra = input.u8()?;
            total += usize::from(extra);
            has_more = extra == 255;
        }
        Some(total)
    };
    let mut output = Vec::with_capacity(PAGE_SIZE);
    loop {
        let token = input.u8()?;
        let plain = length(token >> 4, &mut input)?;
        output.extend_from_slice(input.take(plain)?);
        if input.0.is_empty() {
            return Some(output);
        }
        let distance = input.u16()?.into();
        repeat(&mut output, distance, 4 + length(token & 15, &mut input)?)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_repetitions_are_refused() {
        assert_eq!(expand_pglz(Cursor(&[2, 7, 1, 1])), Some(vec![7; 5]));
        assert_eq!(
            expand_lz4(Cursor(&[0x10, 7, 1, 0, 0x10, 7])),
            Some(vec![7; 6])
        );
        for distance in [0, 2] {
            assert_eq!(expand_pglz(Cursor(&[2, 7, 1, distance])), None);
            assert_eq!(expand_lz4(Cursor(&[0x10, 7, distance, 0, 0x10, 7])), None);
        }
        let beyond_a_page = [&[0x1F, 7, 1, 0][..], &[255; 40], &[0, 0]].concat();
        assert_eq!(expand_lz4(Cursor(&beyond_a_page)), None);
    }
}
