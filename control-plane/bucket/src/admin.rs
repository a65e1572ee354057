//! Tests a bucket and prepares its keys for a setup, and takes a bucket over after a restore.

use std::io;
use std::sync::Arc;

use optimus_api_types::v1::{SetBucketRequest, SetBucketResponse};
use optimus_backup_engine::recovery;
use optimus_backup_engine::storage::BucketRisks;
use optimus_common::RunId;
use optimus_common::env::Env;
use optimus_common::secret::SecretValue;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_control_plane::bucket_admin::{BucketAdmin, BucketRefusal};
use optimus_control_plane::leader::backups::BackupKeys;
use optimus_control_plane::recovery::{EncryptionKey, crypt};
use optimus_core::state::{
    BucketChange, BucketMode, BucketSettings, ClusterBucket, Command, SecretScope, State,
};

use crate::error::BucketError::{self, Keys};
use crate::files::{self, Files, STATES};

/// A user waits for the response, so an unreachable bucket must fail soon.
const RETRIES: usize = 1;
const NO_VERSIONING: &str = "turn on the bucket's versioning, because a compromised node can delete backups; \
    let old versions expire, for example after 30 days";
const VERSIONING_NOT_CHECKED: &str = "the bucket's versioning was not checked, because that setting cannot be read; \
    turn it on if your provider has it, because a compromised node can delete backups";
const EXPIRY_NOT_CHECKED: &str = "the bucket's lifecycle rules were not checked, because they cannot be read; \
    make sure at your provider that none deletes current objects, which would destroy all backups";
const NO_CONDITIONAL_WRITES: &str = "the bucket does not enforce conditional writes; \
    do not set up another cluster with the same address at the same time";

pub struct Admin {
    pub keys: BackupKeys,
    pub env: Env,
}

impl BucketAdmin for Admin {
    fn prepare(
        &self,
        state: &State,
        request: SetBucketRequest,
        is_dry_run: bool,
    ) -> Result<(BucketChange, SetBucketResponse), BucketRefusal> {
        Ok(self.set_up(state, request, is_dry_run)?)
    }

    fn take_over(&self, state: &State) -> Result<(), BucketRefusal> {
        Ok(self.replace_owner(state)?)
    }
}

impl Admin {
    fn set_up(
        &self,
        state: &State,
        request: SetBucketRequest,
        is_dry_run: bool,
    ) -> Result<(BucketChange, SetBucketResponse), BucketError> {
        let SetBucketRequest {
            to,
            credentials,
            recovery_key,
        } = request;
        let current = state.bucket.as_deref();
        let credentials = match (credentials, current) {
            (Some(credentials), _) => credentials,
            (None, Some(current)) if current.settings.to == to => self
                .keys
                .bucket_credentials(state, &current.settings)
                .map_err(Keys)?,
            (None, _) => return Err(BucketError::NoCredentials),
        };
        let given_key = self.check_key(state, recovery_key)?;
        let owner =
            current.map_or_else(|| RunId(self.env.new_id()), |bucket| bucket.settings.owner);
        let files = Files::open(&to, &credentials, RETRIES)?;
        check_owner(&files, &to, current)?;
        let mut warnings = check_settings(&files.objects.risks())?;
        let has_conditional_writes = match is_dry_run {
            true => None,
            false => Some(probe(&files, owner)?),
        };
        warnings.extend((has_conditional_writes == Some(false)).then_some(NO_CONDITIONAL_WRITES));

        let identity = match current {
            Some(current) => self
                .keys
                .bucket_identity(state, &current.settings)
                .map_err(Keys)?,
            None => files::new_identity(),
        };
        let (sealed_identity, data_key) = self
            .keys
            .seal_bucket_identity(state, &identity)
            .map_err(Keys)?;
        // The data key may be new, and the other values must be sealed with the same one.
        let mut state = state.clone();
        (state.data_keys).insert(SecretScope::cluster(), Arc::new(data_key.clone()));
        let (name, value) = BackupKeys::bucket_secret(&credentials).map_err(Keys)?;
        let (sealed_credentials, _) = self.keys.0.seal(&state, &name, &value)?;
        let new_key = state.recovery_key.is_none().then(|| {
            SecretValue::new(recovery::generate()).expect("a recovery key is a valid secret")
        });
        let key_file = match (given_key.as_ref().or(new_key.as_ref()), current) {
            (Some(key), _) => {
                let passphrase = EncryptionKey::new(&[], Some(key.reveal().to_owned()))?;
                crypt::encrypt(&passphrase, identity.reveal().as_bytes())?
            }
            (None, Some(current)) => current.settings.key_file.clone(),
            (None, None) => return Err(BucketError::KeyRequired),
        };
        let change = BucketChange::Set {
            settings: Box::new(BucketSettings {
                to,
                owner,
                sealed_credentials,
                sealed_identity,
                key_file,
            }),
            data_key,
            recovery_key: new_key
                .as_ref()
                .map(|key| self.seal_key(&state, key))
                .transpose()?,
            key_created_at: state.recovery_key.as_ref().map(|key| key.created_at),
        };
        let response = SetBucketResponse {
            recovery_key: new_key.filter(|_| !is_dry_run),
            warnings: warnings.into_iter().map(str::to_owned).collect(),
        };
        Ok((change, response))
    }

    /// Returns the printed form of the recovery key in a request, which must be the cluster's.
    fn check_key(
        &self,
        state: &State,
        typed: Option<SecretValue>,
    ) -> Result<Option<SecretValue>, BucketError> {
        let Some(typed) = typed else {
            return match state.bucket_lacks_recovery_key() {
                true => Err(BucketError::KeyRequired),
                false => Ok(None),
            };
        };
        let stored = self.keys.recovery_access(state).map_err(Keys)?;
        let stored = stored.ok_or(BucketError::KeyUnexpected)?;
        let key = recovery::normalize(typed.reveal());
        if recovery::derive(&key, &stored.salt).ok() != Some(stored.derived) {
            return Err(BucketError::NotCurrentKey);
        }
        Ok(SecretValue::new(key).ok())
    }

    fn seal_key(&self, state: &State, key: &SecretValue) -> Result<Vec<u8>, BucketError> {
        let derived = recovery::derive_with_new_salt(key.reveal());
        match self.keys.set_recovery(state, &derived).map_err(Keys)? {
            Command::SetBackupKey { sealed, .. } => Ok(sealed),
            _ => unreachable!("the command sets a backup key"),
        }
    }

    fn replace_owner(&self, state: &State) -> Result<(), BucketError> {
        let bucket = state.bucket.as_deref().ok_or(BucketError::NotRestoring)?;
        match bucket.mode {
            BucketMode::Restoring { .. } => {}
            BucketMode::Active => return Ok(()),
            BucketMode::Testing | BucketMode::Superseded => return Err(BucketError::NotRestoring),
        }
        let settings = &bucket.settings;
        let credentials = self
            .keys
            .bucket_credentials(state, settings)
            .map_err(Keys)?;
        let files = Files::open(&settings.to, &credentials, RETRIES)?;
        check_owner(&files, &settings.to, Some(bucket))?;
        Ok(files.replace_owner(settings.owner)?)
    }
}

/// Fails unless the cluster, whose present bucket is `current`, may write to the bucket `to`.
fn check_owner(
    files: &Files,
    to: &str,
    current: Option<&ClusterBucket>,
) -> Result<(), BucketError> {
    let mode = current.map(|bucket| bucket.mode);
    let is_same = current
        .is_some_and(|bucket| BackupDestination::is_same_repository(&bucket.settings.to, to));
    let previous_owner = match mode {
        Some(BucketMode::Restoring { previous_owner }) if is_same => previous_owner,
        Some(BucketMode::Restoring { .. } | BucketMode::Testing) => {
            return Err(BucketError::Restoring);
        }
        _ => None,
    };
    // The listing comes first, because only it tells a missing bucket from a missing object.
    let is_unused = files.list(STATES)?.is_empty();
    let is_own = match files.owner()? {
        Some(found) => {
            Some(found) == previous_owner
                || current.is_some_and(|bucket| bucket.settings.owner == found)
        }
        None => is_unused || (is_same && mode != Some(BucketMode::Superseded)),
    };
    is_own.then_some(()).ok_or_else(|| files.foreign())
}

/// Creates, reads and deletes an object. Returns whether the bucket refused to create it a second time.
fn probe(files: &Files, owner: RunId) -> Result<bool, BucketError> {
    let name = format!("test-{owner}");
    let (path, content) = (files::path(&name), name.clone().into_bytes());
    // This also reads the object back.
    let created = files.objects.create(&path, content.clone());
    let result = created.and_then(|()| files.objects.refuses_overwrite(&path, content));
    let deleted = files.delete(&name);
    let is_refused = result.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists => BucketError::Probe,
        _ => error.into(),
    })?;
    deleted?;
    Ok(is_refused)
}

/// Refuses a bucket that would delete the backups, and returns the warnings about its other settings.
fn check_settings(risks: &BucketRisks) -> Result<Vec<&'static str>, BucketError> {
    let expiry = match risks.has_expiry {
        Some(true) => return Err(BucketError::Expiry),
        Some(false) => None,
        None => Some(EXPIRY_NOT_CHECKED),
    };
    let versioning = match risks.is_versioned {
        Some(is_versioned) => (!is_versioned).then_some(NO_VERSIONING),
        None => Some(VERSIONING_NOT_CHECKED),
    };
    Ok(expiry.into_iter().chain(versioning).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_expiry_refuses_the_bucket() {
        let check = |has_expiry| {
            let risks = BucketRisks {
                is_versioned: Some(true),
                has_expiry,
            };
            check_settings(&risks).ok()
        };
        assert_eq!(check(Some(true)), None);
        assert_eq!(check(Some(false)), Some(vec![]));
        assert_eq!(check(None), Some(vec![EXPIRY_NOT_CHECKED]));
    }
}
