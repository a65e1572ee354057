//! The leader task that checks the owner of the bucket, and uploads the state and the artifacts.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use optimus_control_plane::artifacts::ArtifactFiles;
use optimus_control_plane::identity::Identity;
use optimus_control_plane::leader::backups::BackupKeys;
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::recovery::{EncryptionKey, ExportHeader, crypt, export};
use optimus_control_plane::store::Store;
use optimus_core::state::{BucketChange, BucketMode, BucketReport, ClusterBucket, Command, State};
use tokio_util::sync::CancellationToken;

use crate::error::BucketError::{self, Keys};
use crate::files::{self, ARTIFACTS, Files, KEY_FILE, PART_SIZE, ROOT_KEYS, STATES};

/// Interval between checks of the owner, and the delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between uploads.
const UPLOAD_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum interval between uploads, for the changes that [`has_new_settings`] ignores.
const UPLOAD_INTERVAL_MAX: Duration = Duration::from_secs(15 * 60);
/// The older ones serve only if the newest is damaged.
const STATES_KEPT: usize = 3;
const RETRIES: usize = 2;

pub struct UploadTask {
    identity: Arc<Identity>,
    artifacts: Arc<ArtifactFiles>,
    /// The last state that this leader has uploaded, and when.
    uploaded: Option<(Arc<State>, Duration)>,
    /// When the bucket was last contacted, and the time of its setup.
    contacted: Option<(Duration, optimus_common::Timestamp)>,
}

impl UploadTask {
    pub fn new(identity: Arc<Identity>, artifacts: Arc<ArtifactFiles>) -> Self {
        UploadTask {
            identity,
            artifacts,
            uploaded: None,
            contacted: None,
        }
    }
}

impl LeaderTask for UploadTask {
    const NAME: &'static str = "bucket";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(1);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    const RUNS_DURING_RESTORE: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let next = NextPass::within(Self::PERIOD);
        let checked = &store.bucket_owner_checked;
        // A server that has just started may not have applied its whole log.
        if !checked.load(Ordering::Relaxed) && store.read().await.is_err() {
            return next;
        }
        let Some((head, state)) = ExportHeader::capture(store) else {
            return next;
        };
        let is_active = |bucket: &Arc<ClusterBucket>| bucket.mode == BucketMode::Active;
        let Some(bucket) = state.bucket.clone().filter(is_active) else {
            checked.store(true, Ordering::Relaxed);
            return next;
        };
        let now = store.env.clock.monotonic();
        let is_check_due = (self.contacted)
            .is_none_or(|(at, since)| since != bucket.since || now >= at + CHECK_INTERVAL);
        let is_first = !checked.load(Ordering::Relaxed);
        // The first pass only checks the owner, because other tasks wait for that.
        let is_upload_due = !is_first
            && !state.is_in_recovery_hold()
            && self.uploaded.as_ref().is_none_or(|(uploaded, at)| {
                bucket.saved_at.is_none()
                    || bucket.error.is_some()
                    || now >= *at + UPLOAD_INTERVAL_MAX
                    || (now >= *at + UPLOAD_INTERVAL_MIN && has_new_settings(uploaded, &state))
            });
        if !is_check_due && (!is_upload_due || bucket.error.is_some()) {
            return next;
        }
        let taken_at = head.taken_at;
        let stop = CancellationToken::new();
        let _stop_on_shutdown = stop.clone().drop_guard();
        let upload = Upload {
            identity: self.identity.clone(),
            artifacts: self.artifacts.clone(),
            bucket: bucket.clone(),
            state: state.clone(),
            stop,
        };
        let result =
            tokio::task::spawn_blocking(move || upload.run(is_upload_due.then_some(head))).await;
        let now = store.env.clock.monotonic();
        self.contacted = Some((now, bucket.since));
        let report = match result.unwrap_or(Err(BucketError::Interrupted)) {
            Ok(()) if is_upload_due => {
                self.uploaded = Some((state, now));
                Some(BucketReport::Saved(taken_at))
            }
            Ok(()) => None,
            Err(BucketError::Foreign(name)) => {
                tracing::error!(bucket = name, "another cluster has taken over the bucket");
                Some(BucketReport::Superseded)
            }
            Err(error) => {
                let error = error.describe();
                tracing::warn!(error, "failed to upload the cluster's state; retrying");
                (bucket.error.as_ref() != Some(&error)).then_some(BucketReport::Failed(error))
            }
        };
        if let Some(report) = report {
            let since = bucket.since;
            let command = Command::Bucket(BucketChange::Report { since, report });
            if store.propose_as_leader(command).await.is_err() {
                self.reset();
                return next;
            }
        }
        // An unreachable bucket must not stop local backups or DNS failover.
        checked.store(true, Ordering::Relaxed);
        next
    }

    fn reset(&mut self) {
        self.uploaded = None;
        self.contacted = None;
    }
}

/// Returns whether something has changed that users would miss after a restore, or that a restore of volumes needs.
fn has_new_settings(old: &State, new: &State) -> bool {
    let has_other_backups = || {
        new.backups.iter().any(|(key, row)| {
            let before = old.backups.get(key);
            before.is_none_or(|before| before.points != row.points || before.epochs != row.epochs)
        })
    };
    let has_other_targets = || {
        let target = |row: &Arc<optimus_core::state::Workload>| {
            (row.release, row.stable, row.stopped, row.removing)
        };
        !old.workloads
            .values()
            .map(target)
            .eq(new.workloads.values().map(target))
    };
    old.cluster != new.cluster
        || old.access != new.access
        || old.secrets != new.secrets
        || old.ingress != new.ingress
        || old.environments != new.environments
        || old.volumes != new.volumes
        || old.backup_keys != new.backup_keys
        || old.recovery_key != new.recovery_key
        || old.releases != new.releases
        || has_other_targets()
        || has_other_backups()
}

struct Upload {
    identity: Arc<Identity>,
    artifacts: Arc<ArtifactFiles>,
    bucket: Arc<ClusterBucket>,
    state: Arc<State>,
    stop: CancellationToken,
}

impl Upload {
    /// Checks the owner, and uploads the state if it has a header. Files are written before those that refer to them,
    /// and deleted after, so an interruption leaves a bucket that can be restored.
    fn run(&self, head: Option<ExportHeader>) -> Result<(), BucketError> {
        let (state, settings) = (&*self.state, &self.bucket.settings);
        let keys = BackupKeys(self.identity.clone());
        let credentials = keys.bucket_credentials(state, settings).map_err(Keys)?;
        let files = Files::open(&settings.to, &credentials, RETRIES)?;
        files.claim(settings.owner)?;
        let Some(head) = head else {
            return Ok(());
        };
        let key = files::encryption_key(&keys.bucket_identity(state, settings).map_err(Keys)?)?;
        let root_key = (state.cluster.as_ref())
            .and_then(|cluster| self.identity.root_key_text(cluster))
            .ok_or_else(|| Keys("this server does not have the current root key yet".into()))?;
        let unused_parts = self.upload_artifacts(&files, &key)?;
        // That may have taken long.
        files.claim(settings.owner)?;
        if files.get(KEY_FILE)?.as_ref() != Some(&settings.key_file) {
            files.put(KEY_FILE, settings.key_file.clone())?;
        }
        let name = format!("{:020}.age", head.taken_at.0);
        files.put(
            &format!("{ROOT_KEYS}{name}"),
            crypt::encrypt(&key, root_key.as_bytes())?,
        )?;
        files.put(
            &format!("{STATES}{name}"),
            export::write(Vec::new(), &key, &head, state)?,
        )?;
        let mut kept = files.list(STATES)?;
        // A later name comes from a clock that was ahead, and would hide this state.
        kept.retain(|other| *other <= name);
        kept.drain(..kept.len().saturating_sub(STATES_KEPT));
        for directory in [STATES, ROOT_KEYS] {
            for old in files
                .list(directory)?
                .iter()
                .filter(|old| !kept.contains(old))
            {
                files.delete(&format!("{directory}{old}"))?;
            }
        }
        for part in unused_parts {
            files.delete(&format!("{ARTIFACTS}{part}"))?;
        }
        Ok(())
    }

    /// Uploads the parts that the bucket lacks, and returns those that it no longer needs.
    fn upload_artifacts(
        &self,
        files: &Files,
        key: &EncryptionKey,
    ) -> Result<BTreeSet<String>, BucketError> {
        let mut unused = BTreeSet::from_iter(files.list(ARTIFACTS)?);
        for digest in files::artifacts(&self.state) {
            let size = self
                .state
                .artifacts
                .get(&digest)
                .map_or(0, |row| row.size.0);
            for (number, name) in (0..).zip(files::part_names(digest, size)) {
                if unused.remove(&name) {
                    continue;
                }
                if self.stop.is_cancelled() {
                    return Err(BucketError::Interrupted);
                }
                let mut file = match self.artifacts.read(digest) {
                    // A lost artifact has its own problem, and must not keep the state from being saved.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    file => file?,
                };
                file.seek(SeekFrom::Start(number * PART_SIZE))?;
                let mut part = Vec::new();
                file.take(PART_SIZE).read_to_end(&mut part)?;
                files.put(&format!("{ARTIFACTS}{name}"), crypt::encrypt(key, &part)?)?;
            }
        }
        Ok(unused)
    }
}
