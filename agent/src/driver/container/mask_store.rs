//! Keeps the secrets of a container in its run directory, sealed, so that the next agent masks them from its first line.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use optimus_common::AllocId;
use optimus_runner::Masker;
use parking_lot::Mutex;

use crate::ledger::seal::write_durably;
use crate::ledger::{KIND_MASKS, Sealer, error_chain};

const FILE: &str = "container-masks";

pub struct MaskStore {
    path: PathBuf,
    alloc: AllocId,
    sealer: Option<Sealer>,
    masker: Mutex<Masker>,
}

impl MaskStore {
    /// Loads the secrets of an attempt, if it has any. Blocking.
    pub fn open(run_dir: &Path, alloc: AllocId, sealer: Option<Sealer>) -> Self {
        let path = run_dir.join(FILE);
        let secrets = match (&sealer, fs::read(&path)) {
            (Some(sealer), Ok(bytes)) => sealer.open(KIND_MASKS, alloc, &bytes),
            _ => Ok(Vec::new()),
        };
        let secrets = secrets.unwrap_or_else(|error| {
            tracing::warn!(%alloc, error = %error_chain(&error), "failed to read the secrets to mask in a container's logs");
            Vec::new()
        });
        MaskStore {
            path,
            alloc,
            sealer,
            masker: Mutex::new(Masker::new(secrets)),
        }
    }

    pub fn masker(&self) -> Masker {
        self.masker.lock().clone()
    }

    /// Adds secrets. This agent masks them even if they cannot be saved. Blocking.
    pub fn add(&self, secrets: Vec<String>) -> io::Result<()> {
        let mut masker = self.masker();
        if !masker.add(secrets) {
            return Ok(());
        }
        *self.masker.lock() = masker.clone();
        let Some(sealer) = &self.sealer else {
            return Ok(());
        };
        let sealed = sealer.seal(KIND_MASKS, self.alloc, &masker.secrets());
        write_durably(&self.path, &sealed)
    }

    /// Deletes the file, once the container's output is complete. Blocking.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.path); // a container without secrets has none
    }
}
