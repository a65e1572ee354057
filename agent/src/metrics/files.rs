//! Kernel files that are opened once and re-read, because opening is most of the cost of a short read.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Maximum file size. `memory.stat` is about 2 KB on a recent kernel, and `/proc/stat` is larger on a host with many
/// cores.
const BYTES_MAX: usize = 256 << 10;

/// An open `/proc` or cgroup file that can be read repeatedly.
#[derive(Debug)]
pub struct StatFile(File);

impl StatFile {
    /// Opens the file. Returns `None` if this host does not have it.
    pub fn open(path: &Path) -> Option<StatFile> {
        File::open(path).ok().map(StatFile)
    }

    /// Reads the current contents. `buffer` is scratch space that is reused between reads.
    pub fn read<'b>(&self, buffer: &'b mut Vec<u8>) -> io::Result<&'b str> {
        if buffer.len() < 4096 {
            buffer.resize(4096, 0);
        }
        let mut filled = 0;
        loop {
            match self.0.read_at(&mut buffer[filled..], filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            // The kernel returns a small file in one read, so a short read means EOF.
            if filled < buffer.len() {
                break;
            }
            if filled >= BYTES_MAX {
                return Err(io::Error::other(format!("longer than {BYTES_MAX} bytes")));
            }
            buffer.resize(buffer.len() * 2, 0);
        }
        std::str::from_utf8(&buffer[..filled]).map_err(io::Error::other)
    }

    pub fn number(&self, buffer: &mut Vec<u8>) -> io::Result<u64> {
        let text = self.read(buffer)?.trim();
        text.parse()
            .map_err(|_| io::Error::other(format!("`{text}` is not a number")))
    }
}

/// Returns the number for `name` in lines of `name number`.
pub fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        line.strip_prefix(name)?
            .strip_prefix(' ')?
            .trim()
            .parse()
            .ok()
    })
}

/// Returns the total time in which some process was stalled, from a `*.pressure` file.
pub fn some_total(text: &str) -> Option<u64> {
    let some = text.lines().find(|line| line.starts_with("some "))?;
    some.split(' ')
        .find_map(|word| word.strip_prefix("total=")?.parse().ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn kernel_line_formats_are_parsed() {
        assert_eq!(field("total_cache 5\ncache 7\n", "cache"), Some(7));
        assert_eq!(field("cache x\n", "cache"), None);
        let pressure = "some avg10=0.00 avg60=0.00 avg300=0.00 total=1234\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=99\n";
        assert_eq!(some_total(pressure), Some(1234));
        assert_eq!(some_total(""), None);
    }

    #[test]
    fn file_is_reread_completely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        std::fs::write(&path, "1\n").unwrap();
        let file = StatFile::open(&path).unwrap();
        let mut buffer = Vec::new();
        assert_eq!(file.number(&mut buffer).unwrap(), 1);
        let long = "x".repeat(10_000);
        std::fs::write(&path, &long).unwrap();
        assert_eq!(file.read(&mut buffer).unwrap(), long);
        assert!(file.number(&mut buffer).is_err());
        assert!(StatFile::open(&dir.path().join("none")).is_none());
    }
}
