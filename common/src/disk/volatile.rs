//! A disk in memory, for data that may be lost when the process ends.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, DiskFile, check_name};

#[derive(Debug, Default)]
pub struct VolatileDisk(Mutex<BTreeMap<String, VolatileFile>>);

#[derive(Debug, Default, Clone)]
struct VolatileFile(Arc<Mutex<Vec<u8>>>);

impl Disk for VolatileDisk {
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        check_name(name)?;
        let file = self.0.lock().entry(name.to_owned()).or_default().clone();
        Ok(Box::new(file))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.0.lock().contains_key(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        check_name(to)?;
        let mut files = self.0.lock();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().keys().cloned().collect())
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for VolatileFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let bytes = self.0.lock();
        let rest = bytes.get(index(offset)?..).unwrap_or_default();
        into.copy_from_slice(rest.get(..into.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let range = index(offset)?..index(offset.saturating_add(data.len() as u64))?;
        let mut bytes = self.0.lock();
        if bytes.len() < range.end {
            bytes.resize(range.end, 0);
        }
        bytes[range].copy_from_slice(data);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.lock().resize(index(len)?, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

fn index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_their_bytes_through_a_rename_and_a_removal() {
        let disk = VolatileDisk::default();
        disk.open("a").unwrap().write_at(2, b"xy").unwrap();
        disk.rename("a", "b").unwrap();
        assert_eq!(disk.list().unwrap(), ["b"]);
        let file = disk.open("b").unwrap();
        disk.remove("b").unwrap();
        assert!(!disk.exists("b").unwrap());
        let mut bytes = [1; 4];
        file.read_at(0, &mut bytes).unwrap();
        assert_eq!(&bytes, b"\0\0xy");
        file.set_len(3).unwrap();
        let error = file.read_at(0, &mut bytes).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
