//! Reads a cluster from its bucket, and writes the data directory of a new server. Never writes to the bucket.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

use optimus_api_types::v1::{BucketCredentials, BucketVolume};
use optimus_backup_engine::recovery;
use optimus_common::artifact::Digest;
use optimus_common::env::Env;
use optimus_common::{DeploymentId, RunId, Timestamp};
use optimus_control_plane::artifacts;
use optimus_control_plane::identity::root_key::{self, RootKey};
use optimus_control_plane::identity::seal_offline;
use optimus_control_plane::leader::backups::BackupKeys;
use optimus_control_plane::recovery::restore::{self, RAFT_DIR, RestoreError, RestoredState};
use optimus_control_plane::recovery::{CryptError, DecryptionKey, crypt, export};
use optimus_core::state::{
    BackupRun, BackupStep, BackupTask, BucketMode, BucketSettings, ClusterBucket, Command,
    Proposal, State,
};
use optimus_host::bundle::compute_digest;
use optimus_host::files::create_private_dir;

use crate::error::BucketError;
use crate::files::{self, ARTIFACTS, Files, KEY_FILE, PART_SIZE, ROOT_KEYS, STATES};

const RETRIES: usize = 5;
const IDENTITY_MAX: usize = 1024;
/// The directory in which the new store is written, within the data directory.
const STAGING: &str = "restore.partial";

/// The newest readable state in a bucket, prepared for a new host. It must be used outside of async tasks.
pub struct Found {
    files: Files,
    key: DecryptionKey,
    root_key: RootKey,
    restored: RestoredState,
    /// Why newer states could not be read.
    pub skipped: Vec<String>,
    /// The names of the nodes that the cluster had.
    pub nodes: Vec<String>,
}

impl Found {
    pub fn read(
        to: &str,
        credentials: &BucketCredentials,
        recovery_key: &str,
        is_test: bool,
        env: &Env,
    ) -> Result<Self, BucketError> {
        let files = Files::open(to, credentials, RETRIES)?;
        let names = files.list(STATES)?;
        if names.is_empty() {
            return Err(BucketError::Empty(files.name));
        }
        let key = open_key(&files, recovery_key)?;
        let mut errors = Vec::new();
        let mut newest = None;
        for name in names.iter().rev() {
            match read_state(&files, &key, name) {
                Ok(found) => {
                    newest = Some(found);
                    break;
                }
                // Only damage justifies an older state.
                Err(error @ (BucketError::Storage(_) | BucketError::Restore(_))) => {
                    return Err(error);
                }
                Err(error) => errors.push(error),
            }
        }
        let Some((mut restored, root_key)) = newest else {
            return Err(errors.swap_remove(0));
        };
        let state = &mut restored.state;
        let old = state.bucket.clone().ok_or_else(|| files.corrupt(STATES))?;
        let (name, value) = BackupKeys::bucket_secret(credentials).map_err(BucketError::Keys)?;
        let bucket = ClusterBucket {
            settings: BucketSettings {
                to: to.to_owned(),
                owner: RunId(env.new_id()),
                sealed_credentials: seal_offline(&root_key, state, &name, &value, env)?,
                ..old.settings.clone()
            },
            mode: match is_test {
                true => BucketMode::Testing,
                false => BucketMode::Restoring {
                    previous_owner: files.owner()?,
                },
            },
            saved_at: None,
            error: None,
            ..ClusterBucket::clone(&old)
        };
        state.replace_bucket(bucket, true);
        let nodes = state.nodes.clone();
        remove_old_nodes(state, env);
        Ok(Found {
            files,
            key,
            root_key,
            restored,
            skipped: errors.iter().map(BucketError::describe).collect(),
            nodes: nodes.values().map(|node| node.facts.name.clone()).collect(),
        })
    }

    pub fn saved_at(&self) -> Timestamp {
        self.restored.export.taken_at
    }

    /// Returns the number of each kind of object that users look for, with its singular noun.
    pub fn counts(&self) -> [(usize, &'static str); 4] {
        let state = &self.restored.state;
        let mut projects = Vec::from_iter(state.workloads.keys().map(|key| &key.project));
        projects.dedup();
        [
            (projects.len(), "project"),
            (state.workloads.len(), "workload"),
            (state.secrets.len(), "secret"),
            (state.access.users.len(), "user"),
        ]
    }

    pub fn volumes(&self) -> Vec<BucketVolume> {
        optimus_insight::view::bucket_overview(&self.restored.state, self.saved_at()).volumes
    }

    /// Returns the workloads that keep data in host paths or engine volumes, which are not restored.
    pub fn workloads_with_local_data(&self) -> Vec<String> {
        let state = &self.restored.state;
        let keys = state
            .local_data
            .keys()
            .filter(|key| state.workloads.contains_key(*key));
        keys.map(ToString::to_string).collect()
    }

    fn artifacts(&self) -> impl Iterator<Item = (Digest, u64)> {
        let state = &self.restored.state;
        let digests = files::artifacts(state).into_iter();
        digests.filter_map(|digest| Some((digest, state.artifacts.get(&digest)?.size.0)))
    }

    pub fn artifact_bytes(&self) -> u64 {
        self.artifacts().map(|(_, size)| size).sum()
    }

    /// Downloads the artifacts that `data_dir` lacks. Returns those of current releases that the bucket cannot provide.
    pub fn download_artifacts(&self, data_dir: &Path) -> Result<Vec<Digest>, BucketError> {
        let dir = data_dir.join(artifacts::DIR);
        create_private_dir(&dir).map_err(disk(&dir))?;
        let mut missing = Vec::new();
        for (digest, size) in self.artifacts() {
            let path = dir.join(digest.to_string());
            if path.exists() {
                continue;
            }
            let partial = dir.join("download");
            let result = self.download(digest, size, &partial);
            match result.and_then(|()| fs::rename(&partial, &path).map_err(disk(&path))) {
                Ok(()) => {}
                Err(error) => {
                    let _ = fs::remove_file(&partial); // The next download would replace it anyway.
                    match error {
                        BucketError::Artifact(digest) => missing.push(digest),
                        error => return Err(error),
                    }
                }
            }
        }
        sync(&dir)?;
        let needed = self.restored.state.bucket_artifacts();
        missing.retain(|digest| needed.contains(digest));
        Ok(missing)
    }

    fn download(&self, digest: Digest, size: u64, path: &Path) -> Result<(), BucketError> {
        let mut file = File::create(path).map_err(disk(path))?;
        for name in files::part_names(digest, size) {
            let sealed = self.files.get(&format!("{ARTIFACTS}{name}"))?;
            let part = sealed
                .and_then(|sealed| crypt::decrypt(&self.key, &sealed, PART_SIZE as usize).ok());
            let part = part.ok_or(BucketError::Artifact(digest))?;
            file.write_all(&part).map_err(disk(path))?;
        }
        file.sync_all().map_err(disk(path))?;
        let (found, _) = File::open(path)
            .and_then(compute_digest)
            .map_err(disk(path))?;
        (found == digest)
            .then_some(())
            .ok_or(BucketError::Artifact(digest))
    }

    /// Writes the server's store. It appears last and at once, so an interrupted attempt can simply be repeated.
    pub fn write_state(self, data_dir: &Path, address: &str, env: &Env) -> Result<(), BucketError> {
        let staging = data_dir.join(STAGING);
        if staging.exists() {
            optimus_host::tree::remove(&staging).map_err(disk(&staging))?;
        }
        restore::write(self.restored, &self.root_key, &staging, address, env)?;
        for name in [root_key::FILE, RAFT_DIR] {
            fs::rename(staging.join(name), data_dir.join(name)).map_err(disk(data_dir))?;
            sync(data_dir)?;
        }
        optimus_host::tree::remove(&staging).map_err(disk(&staging))
    }
}

/// Removes all nodes, which revokes their certificates and lets their volumes be restored without a wait. Their backup
/// runs would never end, and would block the repositories.
fn remove_old_nodes(state: &mut State, env: &Env) {
    let mut commands = Vec::new();
    for (key, mut row) in state.backups.clone() {
        // A run that has not touched its workload is forgotten, because a failure would cast doubt on its backup.
        let has_effects =
            |run: &BackupRun| run.stopped || matches!(run.task, BackupTask::Restore { .. });
        (Arc::make_mut(&mut row).runs).retain(|run| run.phase.is_final() || has_effects(run));
        commands.extend(row.live().map(|run| Command::Backup {
            key: key.clone(),
            step: BackupStep::End {
                number: run.number,
                outcome: Err("its host was lost".into()),
                start: run.stopped.then(|| DeploymentId(env.new_id())),
            },
        }));
        state.backups.insert(key, row);
    }
    commands.extend(
        state
            .nodes
            .keys()
            .map(|node| Command::RemoveNode { node: *node }),
    );
    for command in commands {
        let proposal = Proposal {
            at: env.clock.now(),
            request: None,
            command,
        };
        state.apply(state.index, proposal);
    }
}

fn open_key(files: &Files, recovery_key: &str) -> Result<DecryptionKey, BucketError> {
    let sealed = files
        .get(KEY_FILE)?
        .ok_or_else(|| files.corrupt(KEY_FILE))?;
    let identity = DecryptionKey::passphrase(recovery::normalize(recovery_key).to_string())
        .and_then(|passphrase| crypt::decrypt(&passphrase, &sealed, IDENTITY_MAX));
    match identity {
        Ok(text) => Ok(DecryptionKey::identities(&String::from_utf8_lossy(&text))?),
        Err(CryptError::WrongPassphrase | CryptError::Passphrase(_)) => {
            Err(BucketError::WrongKey(files.name.clone()))
        }
        Err(_) => Err(files.corrupt(KEY_FILE)),
    }
}

fn read_state(
    files: &Files,
    key: &DecryptionKey,
    name: &str,
) -> Result<(RestoredState, RootKey), BucketError> {
    let read = |path: &str| files.get(path)?.ok_or_else(|| files.corrupt(path));
    let restored = RestoredState::from(export::read(&read(&format!("{STATES}{name}"))?[..], key)?);
    restored.state.check_version().map_err(RestoreError::from)?;
    let path = format!("{ROOT_KEYS}{name}");
    let text = crypt::decrypt(key, &read(&path)?, root_key::FILE_MAX).ok();
    let root_key =
        (text.and_then(|text| RootKey::from_text(&text))).ok_or_else(|| files.corrupt(&path))?;
    restored.check_root_key(&root_key)?;
    Ok((restored, root_key))
}

fn sync(dir: &Path) -> Result<(), BucketError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(disk(dir))
}

fn disk(path: &Path) -> impl FnOnce(io::Error) -> BucketError {
    let path = path.to_owned();
    move |source| BucketError::Disk { path, source }
}
