//! Carries out the actions of a script, with the commands that the API would propose.

use std::sync::Arc;

use optimus_api_types::v1::{RestoreRequest, VolumeSource};
use optimus_common::{DeploymentId, NodeId, RunId, Span};
use optimus_core::backups::{self, drift, planner};
use optimus_core::state::{
    BackupStep, BackupTask, Command, DeployItem, RecoveryPoint, Trigger, Volume, VolumeMoveStep,
};
use optimus_core::volume_moves::{DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::cluster::{BUCKET, Cluster};
use super::script::{Action, Destination, Goal};
use super::storage::{Repository, repository};

/// The time between two actions. It is longer than the delay of a failover.
const PAUSE: Span = Span::secs(120);
const DAY: Span = Span::secs(24 * 3600);

/// Counts back from the last item, and wraps around.
fn from_end<T>(items: &[T], back: usize) -> Option<&T> {
    items.iter().rev().cycle().nth(back)
}

impl Destination {
    fn secondary(self) -> Option<&'static str> {
        (self == Destination::Bucket).then_some(BUCKET)
    }
}

impl Cluster {
    pub fn perform(&mut self, action: Action) {
        self.world.now = self.world.now + PAUSE;
        self.begin(action);
        if matches!(action, Action::CutOffDuringNext(_)) {
            return;
        }
        self.record_head();
        self.settle();
        self.crashes_on_restore = false;
        self.storage.breaks_next_check = false;
        if self.row().live().next().is_none() {
            self.quiet_times.push(self.world.now);
        }
    }

    /// Returns `None` if the action is not possible now.
    fn begin(&mut self, action: Action) -> Option<()> {
        let node = self.node();
        match action {
            Action::Write => {
                let is_fenced = self.setup.has_failover && !self.is_up(node);
                let mut replicas = self.world.state.allocs_of(&self.key);
                replicas.find(|alloc| alloc.run && alloc.node == node && !is_fenced)?;
                self.storage.write(node, self.world.now);
            }
            Action::Backup => self.request(BackupTask::Backup),
            Action::Restore(goal) => self.restore(goal)?,
            Action::RestoreAndCrash(goal) => {
                self.restore(goal)?;
                self.crashes_on_restore = true;
            }
            Action::Move(other) if self.is_up(node) => self.move_to(other, VolumeSource::Node)?,
            Action::Move(other) => self.move_to(other, VolumeSource::Backup)?,
            Action::Adopt(other) => self.move_to(other, VolumeSource::Target)?,
            Action::Recreate => self.recreate()?,
            Action::NextDay => self.world.now = self.world.now + DAY,
            Action::Check(destination) | Action::BrokenCheck(destination) => {
                self.row().newest_in(destination.secondary())?;
                self.storage.breaks_next_check = matches!(action, Action::BrokenCheck(_));
                self.request(BackupTask::Check {
                    part: Some((0, 1)),
                    secondary_destination: destination.secondary().map(str::to_owned),
                });
            }
            Action::Drill(destination) => {
                let row = self.row();
                let point = planner::backup_to_verify(&row, destination.secondary())?;
                let snapshot = point.snapshot.clone();
                self.request(BackupTask::Drill { snapshot });
            }
            Action::CorruptBackup(back) => {
                let id = from_end(&self.row().points, back)?.snapshot.clone();
                self.storage.snapshots.get_mut(&id)?.is_corrupt = true;
            }
            Action::LoseWal(destination) => {
                let location = self.location(destination)?;
                let newest = *self.storage.archives.get(&location)?.last()?;
                self.storage.lost_wal.insert((location, newest));
            }
            Action::ToggleShipping(destination) => {
                let location = self.location(destination)?;
                if !self.stalled.remove(&location) {
                    self.stalled.insert(location);
                }
            }
            Action::CutOff(other) => {
                let node = self.other_node(other);
                self.apply(Command::NodeDown { node });
            }
            Action::CutOffDuringNext(rounds) => self.cut_off_in = Some(rounds),
            Action::LoseNode(other) => {
                self.apply(Command::NodeDown { node });
                self.settle();
                self.move_to(other, VolumeSource::Backup)?;
            }
            Action::Reconnect => {
                let nodes = self.world.state.nodes.clone();
                for row in nodes.values().filter(|row| !row.up) {
                    let (node, facts) = (row.id, row.facts.clone());
                    self.apply(Command::NodeUp { node, facts });
                }
            }
        }
        Some(())
    }

    fn other_node(&self, distance: usize) -> NodeId {
        let nodes = self.world.nodes.values().cycle();
        let mut from_own = nodes.skip_while(|node| **node != self.node());
        *from_own.nth(distance).expect("the cycle has no end")
    }

    fn location(&self, destination: Destination) -> Option<Repository> {
        let (_, policy) = backups::policy(&self.world.state, &self.key)?;
        let to = destination.secondary().map(str::to_owned);
        Some(repository(self.node(), to.as_ref().or(policy.to.as_ref())))
    }

    fn request(&mut self, task: BackupTask) {
        let id = RunId(self.world.next_id());
        let trigger = Trigger::Request;
        self.step(BackupStep::Request { id, task, trigger });
    }

    fn restore(&mut self, goal: Goal) -> Option<()> {
        let row = self.row();
        let originals: Vec<&Arc<RecoveryPoint>> = row.originals().collect();
        let mut request = RestoreRequest::default();
        match goal {
            Goal::Latest => {}
            Goal::Step(back) => request.at = Some(*from_end(&self.quiet_times, back)?),
            Goal::Backup(back) | Goal::FirstVolumeOf(back) => {
                request.backup = Some(from_end(&originals, back)?.snapshot.clone());
            }
        }
        if matches!(goal, Goal::FirstVolumeOf(_)) {
            request.paths = vec![format!("/{}", self.storage.names[0])];
        }
        let state = &self.world.state;
        let plan = planner::plan_restore(state, &self.key, &request, self.world.now).ok()?;
        let point = plan.ambiguity.is_none().then_some(plan.point)?;
        self.request(BackupTask::Restore {
            snapshot: point.snapshot.clone(),
            paths: drift::in_place_paths(state, &self.key, point, &request.paths).ok()?,
            in_place: true,
            until: request.at,
            into: None,
            on: None,
            before: None,
        });
        Some(())
    }

    fn move_to(&mut self, other: usize, source: VolumeSource) -> Option<()> {
        let request = MoveRequest {
            id: RunId(self.world.next_id()),
            to: self.other_node(other),
            source,
            deadline: DEFAULT_DEADLINE,
        };
        let key = self.first_volume();
        let planned = plan_move(&self.world.state, &key, request, self.world.now).ok()?;
        if self.is_up(planned.from) {
            self.storage.write(planned.from, self.world.now);
        }
        let step = VolumeMoveStep::Begin(Box::new(planned));
        let id = request.id;
        self.apply(Command::MoveVolume { key, id, step });
        Some(())
    }

    fn recreate(&mut self) -> Option<()> {
        let node = self.node();
        let state = &self.world.state;
        let is_idle = self.row().live().next().is_none()
            && state.locking_move(&self.first_volume()).is_none();
        (is_idle && state.nodes.values().all(|node| node.up)).then_some(())?;
        self.cut_off_in = None;
        let key = self.key.clone();
        self.apply(Command::RemoveWorkload { key });
        self.settle();
        self.world.now = self.world.now + Span::secs(1);
        for name in self.storage.names.clone() {
            let key = self.volume(&name);
            let keeps_files = false;
            self.apply(Command::RemoveVolume { key, keeps_files });
        }
        assert!(
            self.world.state.volumes.is_empty(),
            "the volumes are still in use"
        );
        self.storage.disks.clear();
        self.storage.swaps.push(self.world.now);
        self.removed_at = Some(self.world.now);
        self.reached.insert("removal");
        self.deploy(node);
        Some(())
    }

    pub fn deploy(&mut self, node: NodeId) {
        for name in self.storage.names.clone() {
            let key = self.volume(&name);
            let volume = Volume { key, node };
            self.apply(Command::SetVolume { volume });
        }
        let item = DeployItem {
            key: self.key.clone(),
            spec: Arc::new(self.world.specs["db"].clone()),
            source: None,
            file: None,
            deployment: DeploymentId(self.world.next_id()),
            provenance: Default::default(),
        };
        self.apply(Command::Deploy { items: vec![item] });
    }
}
