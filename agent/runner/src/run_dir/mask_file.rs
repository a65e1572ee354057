//! The `masks` file, in which the agent passes further secrets to a live runner.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::record::{self, Reader, Writer};

const NAME: &str = "masks";
const HEAD: &str = "masks 1";

/// The file that a [`Request::Mask`](crate::Request::Mask) refers to. Dropping it deletes the file.
pub struct MaskFile(PathBuf);

impl MaskFile {
    pub fn write(run_dir: &Path, secrets: &[String]) -> io::Result<Self> {
        let mut writer = Writer::new(HEAD);
        for secret in secrets {
            writer.put("secret", secret);
        }
        record::write_unsynced(run_dir, NAME, &writer.finish())?;
        Ok(MaskFile(run_dir.join(NAME)))
    }

    /// Reads the secrets from the file in the current directory.
    pub(crate) fn read() -> io::Result<Vec<String>> {
        let bytes = record::read(Path::new(NAME))?.ok_or(io::ErrorKind::NotFound)?;
        let mut reader = Reader::new(&bytes, HEAD)?;
        let mut secrets = Vec::new();
        while let Some((key, value)) = reader.next()? {
            if key == "secret" {
                secrets.push(value.to_owned());
            }
        }
        Ok(secrets)
    }
}

impl Drop for MaskFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0); // the run directory may be gone
    }
}
