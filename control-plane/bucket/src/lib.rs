//! The servers' part of the cluster's bucket: its setup, the uploads of the state and the artifacts, and their download.
//!
//! ```text
//! PREFIX/PROJECT/ENV/                  restic repositories, which the agents write
//! PREFIX/_cluster/owner.json           the cluster that may write
//!                 key.age              an age identity, with the recovery key as its passphrase
//!                 state/TIME.age       a cluster snapshot, encrypted to that identity like the files below
//!                 root-keys/TIME.age   the root key of that snapshot
//!                 artifacts/DIGEST.N   part N of an artifact
//! ```
//! The crate never selects or restores a backup of a volume. A restored cluster does that with ordinary volume moves.

mod admin;
mod download;
mod error;
mod files;
mod upload;

pub use admin::Admin;
pub use download::Found;
pub use error::BucketError;
pub use upload::UploadTask;
