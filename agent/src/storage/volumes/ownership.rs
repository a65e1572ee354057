//! Decides which of the workloads that mount a volume may change its owner.
//!
//! A volume belongs to the first service that writes to it. That claim is stored in the volume's lock file as
//! `WORKLOAD UID`, because the users of a shared volume restart in any order. The file is empty if the volume was moved
//! here or created by an older agent. All functions block.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::{Kind, WorkloadSpec};
use parking_lot::Mutex;

use super::AllocVolume;
use crate::storage::artifacts::Owner;

/// The claim on a volume that only jobs and readers have used.
const UNCLAIMED: &str = "-";

/// Orders the replicas that start at the same time.
static CLAIMS: Mutex<()> = Mutex::new(());

/// The origin of the user that a replica runs as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserSource {
    /// A container's image, which a job or a sidecar brings along without meaning to own anything.
    Image,
    /// A number in a container's `user`.
    Number,
    /// The node of a process. The number can differ from that in a restored volume.
    Node,
}

/// One replica's use of a volume.
#[derive(Debug, Clone)]
pub struct VolumeUse {
    workload: String,
    source: UserSource,
    is_job: bool,
    writes: bool,
    /// Whether the replica holds the volume's lock.
    is_sole: bool,
    /// Whether the volume was missing when the replica began to start.
    is_new: bool,
}

/// Opens a volume to its first writer, unless it exists. Must precede its creation.
pub fn mark_if_new(dir: &Path) -> io::Result<()> {
    let _guard = CLAIMS.lock();
    if dir.exists() {
        return Ok(());
    }
    super::create_parent(dir)?;
    write_claim(dir, UNCLAIMED)
}

impl VolumeUse {
    pub fn new(
        volume: &AllocVolume,
        alloc: &DesiredAlloc,
        spec: &WorkloadSpec,
        source: UserSource,
        is_new: bool,
    ) -> Self {
        VolumeUse {
            workload: alloc.key.workload.to_string(),
            source,
            is_job: spec.kind == Kind::Job,
            writes: spec.container().is_none_or(|container| {
                !container.options.read_only_volumes.contains(&volume.name)
            }),
            is_sole: super::is_sole_user(volume, alloc, spec),
            is_new,
        }
    }

    /// Calls `prepare`, which creates the volume if necessary. It gets `owner` only if this replica may set the owner.
    pub fn assign(
        &self,
        dir: &Path,
        owner: Option<Owner>,
        prepare: impl FnOnce(&Path, Option<Owner>) -> io::Result<()>,
    ) -> io::Result<()> {
        let _guard = CLAIMS.lock();
        let claim = fs::read_to_string(dir.with_extension("lock")).unwrap_or_default();
        let takes = fs::metadata(dir)
            .ok()
            .is_none_or(|meta| self.may_take(&claim, meta.uid()));
        prepare(dir, owner.filter(|_| takes))?;
        let uid = fs::metadata(dir)?.uid();
        let is_contested = claim
            .split_once(' ')
            .is_some_and(|(holder, _)| holder != self.workload);
        let adopts = !is_contested && owner.is_some_and(|(own, _)| own == uid);
        let new_claim = format!("{} {uid}", self.workload);
        if self.is_job || !self.writes || !(takes || adopts) || new_claim == claim {
            return Ok(());
        }
        // A full disk must not keep the replica from starting.
        if let Err(error) = write_claim(dir, &new_claim) {
            tracing::warn!(path = %dir.display(), %error, "failed to record the owner of a volume");
        }
        Ok(())
    }

    /// Returns whether the replica may take a volume whose directory belongs to `uid`.
    fn may_take(&self, claim: &str, uid: u32) -> bool {
        if self.is_sole {
            return true;
        }
        if claim == UNCLAIMED {
            return self.writes || self.is_new;
        }
        let (holder, held_as) = claim.split_once(' ').unwrap_or_default();
        let is_holder = holder == self.workload;
        // Root loses no access. A container that starts as root may have given the volume to its own user since the claim.
        self.writes
            && match self.source {
                UserSource::Image => uid == 0 && self.is_new,
                UserSource::Number => uid == 0 || (is_holder && held_as.parse::<u32>() == Ok(uid)),
                UserSource::Node => uid == 0 || is_holder || claim.is_empty(),
            }
    }
}

/// Writes in place, because a run may hold a lock on the file.
fn write_claim(dir: &Path, claim: &str) -> io::Result<()> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(dir.with_extension("lock"))?
        .write_all(claim.as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn writer(workload: &str, source: UserSource) -> VolumeUse {
        VolumeUse {
            workload: workload.to_owned(),
            source,
            is_job: false,
            writes: true,
            is_sole: false,
            is_new: false,
        }
    }

    #[test]
    fn only_the_first_writer_or_a_sole_user_takes_a_volume() {
        for source in [UserSource::Image, UserSource::Number, UserSource::Node] {
            let other = writer("b", source);
            assert!(other.may_take(UNCLAIMED, 1000));
            assert!(!other.may_take("a 1000", 1000));
            assert_eq!(other.may_take("a 0", 0), source != UserSource::Image);
            assert_eq!(other.may_take("b 1000", 1000), source != UserSource::Image);
            assert_eq!(other.may_take("b 1000", 999), source == UserSource::Node);
            let reader = VolumeUse {
                writes: false,
                ..other.clone()
            };
            for claim in ["", UNCLAIMED, "a 0"] {
                assert!(!reader.may_take(claim, 0), "{claim}");
            }
            let sole = VolumeUse {
                is_sole: true,
                ..other
            };
            assert!(sole.may_take("a 1000", 1000));
        }
    }

    #[test]
    fn readers_and_jobs_leave_a_new_volume_to_its_first_writer() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("p/dev/data");
        let takes = |user: VolumeUse| {
            mark_if_new(&dir).unwrap();
            let mut is_given = false;
            user.assign(&dir, Some((7, 7)), |dir, owner| {
                is_given = owner.is_some();
                fs::create_dir_all(dir)
            })
            .unwrap();
            is_given
        };
        let service = |name| writer(name, UserSource::Image);
        let reader = VolumeUse {
            writes: false,
            ..service("reader")
        };
        let job = VolumeUse {
            is_job: true,
            ..service("job")
        };
        let starts = [
            reader.clone(),
            job.clone(),
            service("a"),
            service("b"),
            reader,
            job,
        ];
        assert_eq!(starts.map(takes), [true, true, true, false, false, false]);
    }
}
