//! Decodes text files as editors save them.

/// Decodes UTF-8 or UTF-16, removes a byte order mark, and converts CRLF and CR line ends to LF.
///
/// # Errors
/// Returns the cause, with the line if there is one.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units)
            .ok()
            .filter(|_| rest.is_empty())
            .ok_or("the file is not valid UTF-16; save it as UTF-8")
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let line = 1 + bytes[..error.utf8_error().valid_up_to()]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count();
            format!("line {line}: the text is not valid UTF-8; save the file as UTF-8")
        })?,
    };
    if text.contains('\0') {
        return Err("the file contains NUL bytes; save it as UTF-8 text".into());
    }
    Ok(text
        .trim_start_matches('\u{feff}')
        .replace("\r\n", "\n")
        .replace('\r', "\n"))
}

/// Maximum size of an input file.
const FILE_MAX: u64 = 1 << 20;

/// Reads a regular file of at most [`FILE_MAX`] bytes.
pub(crate) fn read_bytes(path: &std::path::Path) -> Result<Vec<u8>, String> {
    match std::fs::metadata(path).map_err(|error| error.to_string())? {
        meta if !meta.is_file() => Err("it is not a regular file".into()),
        meta if meta.len() > FILE_MAX => {
            Err(format!("the file is larger than {} MiB", FILE_MAX >> 20))
        }
        _ => std::fs::read(path).map_err(|error| error.to_string()),
    }
}
