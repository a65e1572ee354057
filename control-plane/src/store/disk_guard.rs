//! Keeps a server running on a full disk by refusing writes before the Raft log runs out of space.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_common::env::Clock;
use optimus_core::state::{Command, Proposal};
use optimus_host::disk_reserve::{DiskReserve, SpaceLevel};
use optimus_raft::{Admission, RaftNode};
use tokio_util::sync::CancellationToken;

use super::consensus::CoreMachine;

/// The reserve file within the server's data directory.
const RESERVE_FILE: &str = "reserve";
/// Interval between checks of the free space. Proposals measure it themselves.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A server's disk reserve, and the rules for writes while space is low.
#[derive(Clone)]
pub struct DiskGuard(Arc<DiskReserve>);

impl DiskGuard {
    pub fn open(data_dir: &Path) -> std::io::Result<Self> {
        DiskReserve::open(&data_dir.join(RESERVE_FILE)).map(DiskGuard)
    }

    /// Lets the Raft log on `disk` use the reserve. Snapshots wait for free space instead.
    pub fn protect(&self, disk: impl Disk) -> Arc<dyn Disk> {
        self.0.protect(disk, optimus_raft::LOG_FILE_PREFIX)
    }

    /// Refills the reserve when space returns, logs changes, and hands leadership to another server while space is low.
    pub async fn run(
        self,
        raft: RaftNode<CoreMachine>,
        clock: Arc<dyn Clock>,
        end: CancellationToken,
    ) {
        let mut logged = SpaceLevel::Normal;
        let mut tried_transfer = false;
        loop {
            let level = self.0.level();
            if std::mem::replace(&mut logged, level) != level {
                match level {
                    SpaceLevel::Normal => {
                        tracing::info!("disk space is available again; accepting writes")
                    }
                    SpaceLevel::Low => tracing::error!(
                        "the disk is nearly full; refusing changes until space is freed"
                    ),
                    SpaceLevel::Critical => tracing::error!(
                        "the disk is full; scheduling and replication wait until space is freed"
                    ),
                }
            }
            let is_leader = *raft.is_leader().borrow();
            if level == SpaceLevel::Normal {
                tried_transfer = false;
                let reserve = self.0.clone();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || reserve.refill()).await
                {
                    tracing::warn!(%error, "failed to refill the disk reserve");
                }
            } else if is_leader && !tried_transfer && !raft.is_sole_voter().await {
                // One attempt is made per shortage, so that servers that are all full do not keep passing leadership on.
                tried_transfer = true;
                match raft.transfer_leader(None).await {
                    Ok(leader) => tracing::info!(
                        leader,
                        "transferred leadership because the disk is nearly full"
                    ),
                    Err(error) => {
                        tracing::warn!(%error, "failed to transfer leadership away from a nearly full disk")
                    }
                }
            }
            tokio::select! {
                () = clock.sleep(CHECK_INTERVAL) => {}
                () = end.cancelled() => return,
            }
        }
    }
}

impl Admission<Proposal> for DiskGuard {
    fn accepts_proposal(&self, proposal: &Proposal, is_leader: bool) -> bool {
        is_allowed(proposal, self.0.level(), is_leader)
    }

    fn accepts_entries(&self) -> bool {
        self.0.level() != SpaceLevel::Critical
    }
}

fn is_allowed(proposal: &Proposal, level: SpaceLevel, is_leader: bool) -> bool {
    let is_from_user =
        proposal.request.is_some() || matches!(proposal.command, Command::Audited { .. });
    match level {
        SpaceLevel::Normal => true,
        SpaceLevel::Critical if is_leader => keeps_members_connected(&proposal.command),
        // The cluster's own writes continue, so that failed replicas are still replaced.
        SpaceLevel::Low | SpaceLevel::Critical => {
            !is_from_user || is_needed_for_repair(&proposal.command)
        }
    }
}

/// Whether a server cannot start, or an agent cannot connect, without the command.
fn keeps_members_connected(command: &Command) -> bool {
    use Command::*;
    matches!(
        command,
        CreateCluster { .. }
            | AdmitServer { .. }
            | ServerUp { .. }
            | RaiseVersion { .. }
            | NodeUp { .. }
            | NodeCertificate { .. }
            | MemberCa { .. }
    )
}

/// Whether a user may need the command to log in, revoke access, free space or replace the server.
fn is_needed_for_repair(command: &Command) -> bool {
    use Command::*;
    match command {
        Audited { command: inner, .. } | If { then: inner, .. } => is_needed_for_repair(inner),
        Access(_) | Audit(_) | CreateToken { .. } | RevokeToken { .. } => true,
        StopWorkload { .. }
        | RemoveWorkload { .. }
        | RemoveVolume { .. }
        | CancelRun { .. }
        | RecordAttach { .. }
        | StartOneOff { .. }
        | Artifact(_) => true,
        ChangeNode { .. } | RemoveServer { .. } | ForgetServer { .. } => true,
        other => keeps_members_connected(other),
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::ids::RequestId;
    use optimus_common::{NodeId, Span, Timestamp};

    use super::*;

    /// Returns whether the command is allowed on a leader at each level, and on a follower at the critical level.
    fn allowed(command: Command, is_from_user: bool) -> [bool; 4] {
        let request = is_from_user.then(|| (RequestId(uuid::Uuid::nil()), vec![]));
        let proposal = Proposal {
            at: Timestamp(0),
            request,
            command,
        };
        [
            (SpaceLevel::Normal, true),
            (SpaceLevel::Low, true),
            (SpaceLevel::Critical, true),
            (SpaceLevel::Critical, false),
        ]
        .map(|(level, is_leader)| is_allowed(&proposal, level, is_leader))
    }

    #[test]
    fn user_changes_are_refused_first_and_agent_connections_never() {
        let node = NodeId(uuid::Uuid::nil());
        assert_eq!(
            allowed(
                Command::SetRebalance {
                    automatic: true,
                    moves: 1,
                    every: Span::secs(1)
                },
                true
            ),
            [true, false, false, false]
        );
        assert_eq!(
            allowed(Command::Audit(vec![]), true),
            [true, true, false, true]
        );
        assert_eq!(
            allowed(
                Command::Report {
                    node,
                    statuses: vec![],
                    gone: vec![]
                },
                false
            ),
            [true, true, false, true]
        );
        assert_eq!(
            allowed(
                Command::NodeUp {
                    node,
                    facts: Default::default()
                },
                false
            ),
            [true; 4]
        );
    }
}
