//! Errors from the cluster's bucket.

use std::io;
use std::path::PathBuf;

use optimus_common::artifact::Digest;
use optimus_control_plane::bucket_admin::BucketRefusal;
use optimus_control_plane::identity::root_key::RootKeyError;
use optimus_control_plane::recovery::restore::RestoreError;
use optimus_control_plane::recovery::{CryptError, ReadError};
use optimus_host::telemetry::ErrorChain;

#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("{0}")]
    Address(String),
    #[error(transparent)]
    Storage(#[from] io::Error),
    #[error("the bucket's credentials are required")]
    NoCredentials,
    #[error("the bucket did not return the test object that was written to it")]
    Probe,
    #[error(
        "a lifecycle rule of the bucket deletes objects, which would destroy all backups, because new ones reuse old objects"
    )]
    Expiry,
    #[error("{0} belongs to another cluster")]
    Foreign(String),
    #[error("the cluster is a restore that has not taken over its bucket")]
    Restoring,
    #[error("the cluster is not being restored from a bucket")]
    NotRestoring,
    #[error("the cluster has a recovery key, which is required to encrypt its state")]
    KeyRequired,
    #[error("the cluster has no recovery key yet, so none can be given")]
    KeyUnexpected,
    #[error("the key is not the cluster's recovery key")]
    NotCurrentKey,
    #[error("the recovery key does not open {0}")]
    WrongKey(String),
    #[error("{0} has no cluster state")]
    Empty(String),
    #[error("{0} is missing or corrupt")]
    Corrupt(String),
    #[error("artifact {0} is missing or corrupt")]
    Artifact(Digest),
    #[error("failed to write {}", path.display())]
    Disk {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{0}")]
    Keys(String),
    #[error(transparent)]
    RootKey(#[from] RootKeyError),
    #[error(transparent)]
    Crypt(#[from] CryptError),
    #[error("failed to read the cluster's state")]
    State(#[from] ReadError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("the upload was interrupted")]
    Interrupted,
}

impl BucketError {
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Foreign(_) => {
                "use another bucket or prefix, or restore that cluster on a new host with `optimus setup --restore`"
            }
            Self::Expiry => "remove the rule, or limit it to noncurrent versions",
            Self::Restoring => {
                "finish the restore with `optimus setup --restore`; a test restore cannot write"
            }
            Self::KeyRequired | Self::NotCurrentKey => {
                "if the key is lost, replace it with `optimus backup keys create`"
            }
            Self::WrongKey(_) => {
                "check the key; if it was replaced shortly before the loss, try the previous one"
            }
            Self::Empty(_) => {
                "pass the address that `optimus backup setup` got, with its prefix; for the backups of `backup.to`, use `optimus backup attach`"
            }
            Self::Storage(_) => "check the bucket's address and credentials, and try again",
            Self::Disk { .. } => "free some disk space, then run this command again",
            _ => return None,
        })
    }

    /// Returns the message with its causes.
    pub fn describe(&self) -> String {
        ErrorChain(self).to_string()
    }
}

impl From<BucketError> for BucketRefusal {
    fn from(error: BucketError) -> Self {
        BucketRefusal {
            detail: error.describe(),
            hint: error.hint(),
        }
    }
}
