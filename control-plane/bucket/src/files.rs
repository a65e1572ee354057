//! The servers' files in the bucket, and its owner record.

use std::collections::BTreeSet;
use std::io;

use age::secrecy::ExposeSecret as _;
use optimus_api_types::v1::BucketCredentials;
use optimus_backup_engine::storage::ObjectStore;
use optimus_common::RunId;
use optimus_common::artifact::Digest;
use optimus_common::backup::{S3Credentials, S3Location};
use optimus_common::secret::SecretValue;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_control_plane::recovery::EncryptionKey;
use optimus_core::deployments::rollback::artifacts_for_rollbacks;
use optimus_core::state::State;
use serde::{Deserialize, Serialize};

use crate::error::BucketError;

/// No project can have this name.
const DIR: &str = "_cluster";
const OWNER: &str = "owner.json";
pub const KEY_FILE: &str = "key.age";
pub const STATES: &str = "state/";
pub const ROOT_KEYS: &str = "root-keys/";
pub const ARTIFACTS: &str = "artifacts/";
/// Artifacts are divided into parts of this size, which bounds the memory that a transfer needs.
pub const PART_SIZE: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct OwnerRecord {
    owner: RunId,
}

/// A connection to the bucket. Every method blocks.
pub struct Files {
    pub objects: ObjectStore,
    /// The address without its options, for messages.
    pub name: String,
}

impl Files {
    pub fn open(
        to: &str,
        credentials: &BucketCredentials,
        retries: usize,
    ) -> Result<Self, BucketError> {
        let BackupDestination::S3(bucket) =
            BackupDestination::parse(to).map_err(BucketError::Address)?
        else {
            return Err(BucketError::Address("expected s3://BUCKET/PREFIX".into()));
        };
        let (endpoint, region) = bucket.locate(None);
        let prefix = match bucket.prefix.as_str() {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        let location = S3Location {
            endpoint,
            region,
            bucket: bucket.name,
            prefix,
            credentials: S3Credentials::Key {
                id: credentials.access_key_id.clone(),
                secret: credentials.secret_access_key.clone(),
                token: credentials.session_token.clone(),
            },
        };
        Ok(Files {
            objects: ObjectStore::open(&location, retries)?,
            name: BackupDestination::short(to),
        })
    }

    pub fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.objects.get(&path(name))?.map(Vec::from))
    }

    pub fn put(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        self.objects.put(&path(name), content)
    }

    pub fn delete(&self, name: &str) -> io::Result<()> {
        self.objects.delete(&path(name))
    }

    pub fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        self.objects.list(&path(directory))
    }

    pub fn corrupt(&self, name: &str) -> BucketError {
        BucketError::Corrupt(format!("{}/{}", self.name, path(name)))
    }

    pub fn owner(&self) -> Result<Option<RunId>, BucketError> {
        let parse = |bytes: Vec<u8>| serde_json::from_slice::<OwnerRecord>(&bytes);
        let record = self.get(OWNER)?.map(parse).transpose();
        Ok(record
            .map_err(|_| self.corrupt(OWNER))?
            .map(|record| record.owner))
    }

    /// Fails if another cluster than `owner` has the bucket. One without an owner is claimed.
    pub fn claim(&self, owner: RunId) -> Result<(), BucketError> {
        let is_own = match self.owner()? {
            Some(found) => found == owner,
            None => match self.objects.create(&path(OWNER), record(owner)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
                created => created.map(|()| true)?,
            },
        };
        is_own.then_some(()).ok_or_else(|| self.foreign())
    }

    pub fn replace_owner(&self, owner: RunId) -> io::Result<()> {
        self.put(OWNER, record(owner))
    }

    pub fn foreign(&self) -> BucketError {
        BucketError::Foreign(self.name.clone())
    }
}

pub fn path(name: &str) -> String {
    format!("{DIR}/{name}")
}

fn record(owner: RunId) -> Vec<u8> {
    serde_json::to_vec(&OwnerRecord { owner }).expect("an ID can be serialized")
}

/// Returns the artifacts that the bucket keeps: the code that runs, and that of one rollback.
pub fn artifacts(state: &State) -> BTreeSet<Digest> {
    let mut digests = state.bucket_artifacts();
    digests.extend(artifacts_for_rollbacks(state));
    digests
}

/// Returns the names of an artifact's parts within [`ARTIFACTS`].
pub fn part_names(digest: Digest, size: u64) -> impl Iterator<Item = String> {
    (0..size.div_ceil(PART_SIZE)).map(move |number| format!("{digest}.{number}"))
}

pub fn new_identity() -> SecretValue {
    #[expect(deprecated, reason = "stored keys are X25519")]
    let identity = age::x25519::Identity::generate().to_string();
    SecretValue::new(identity.expose_secret().to_owned())
        .expect("an age identity is a valid secret")
}

pub fn encryption_key(identity: &SecretValue) -> Result<EncryptionKey, BucketError> {
    let identity: age::x25519::Identity = (identity.reveal().parse())
        .map_err(|_| BucketError::Keys("the stored key of the bucket is corrupt".into()))?;
    Ok(EncryptionKey::new(
        &[identity.to_public().to_string()],
        None,
    )?)
}
