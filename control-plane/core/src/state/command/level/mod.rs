//! The cluster version that each command needs.
//!
//! No match here or in [`changes`] has a wildcard or a guard. A new variant therefore stops the build until it has a
//! feature, and the order of the arms does not matter.

#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

mod changes;

use optimus_common::environment::EnvironmentRules;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::overrides::table_of;

use super::{Command, DeployItem, DeploymentStep, NewLimits, Plan, Provenance};
use crate::state::{Feature, required_features};

impl Command {
    /// Returns the lowest cluster version at which every server can decode this command. It must not be proposed
    /// earlier.
    pub fn level(&self) -> u32 {
        self.feature().level()
    }
}

impl Plan {
    /// See [`Command::level`].
    pub fn level(&self) -> u32 {
        self.feature().level()
    }
}

impl DeploymentStep {
    /// See [`Command::level`].
    pub fn level(&self) -> u32 {
        self.feature().level()
    }
}

/// A command, or a part of one, that older servers may reject or misread.
trait Gated {
    /// Returns the feature with the highest level among those that the value uses.
    fn feature(&self) -> Feature;
}

/// Returns the feature with the highest level.
fn newest(base: Feature, others: impl IntoIterator<Item = Feature>) -> Feature {
    others.into_iter().fold(base, |a, b| {
        std::cmp::max_by_key(a, b, |feature| feature.level())
    })
}

/// Like [`newest`], for features that count only if their condition holds.
fn newest_used(base: Feature, others: impl IntoIterator<Item = (Feature, bool)>) -> Feature {
    let used = others
        .into_iter()
        .filter_map(|(feature, is_used)| is_used.then_some(feature));
    newest(base, used)
}

impl Gated for Command {
    fn feature(&self) -> Feature {
        match self {
            Self::CreateCluster { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::AdmitNode { .. }
            | Self::NodeUp { .. }
            | Self::NodeDown { .. }
            | Self::NodeCertificate { .. }
            | Self::Restart { .. }
            | Self::Scale { .. }
            | Self::StopWorkload { .. }
            | Self::RemoveWorkload { .. }
            | Self::Report { .. }
            | Self::AdmitServer { .. }
            | Self::ServerUp { .. }
            | Self::RaiseVersion { .. } => Feature::Base,
            Self::RemoveServer { .. } | Self::ForgetServer { .. } | Self::RemoveNode { .. } => {
                Feature::MemberRemoval
            }
            Self::RotateCa { .. }
            | Self::AbortRotation { .. }
            | Self::ForceRotation
            | Self::StepRotation { .. }
            | Self::MemberCa { .. }
            | Self::RotationWaited { .. }
            | Self::MemberClock { .. }
            | Self::AckEndpoints { .. }
            | Self::StartRun(_)
            | Self::CancelRun { .. }
            | Self::NodeDrained { .. }
            | Self::SetRebalance { .. }
            | Self::Rebalance { .. }
            | Self::SetQuota { .. }
            | Self::RemoveQuota { .. }
            | Self::SetPool { .. }
            | Self::RemovePool { .. }
            | Self::SetVolume { .. }
            | Self::CountTraffic { .. }
            | Self::Rewrap(_)
            | Self::SetSecret { .. }
            | Self::RemoveSecret { .. } => Feature::Orchestration,
            Self::ResumeCluster
            | Self::AckEvents { .. }
            | Self::RecordAttach { .. }
            | Self::SetBackupKey { .. }
            | Self::RefreshSecrets { .. }
            | Self::RecordDuplicateNode { .. } => Feature::FirstRelease,
            Self::RemoveVolume { keeps_files, .. } => newest_used(
                Feature::Orchestration,
                [(Feature::VolumeRemovals, *keeps_files)],
            ),
            Self::Audit(_) => Feature::Audit,
            Self::RemoveEnvironment { .. } => Feature::Environments,
            Self::SuspendWorkload { .. } | Self::PlanRestore { .. } => Feature::Suspensions,
            Self::PurgeLogs { .. } => Feature::LogPurges,
            Self::FlushEvents { .. } => Feature::EventRepeats,
            Self::SetSecurityPolicy { .. } => Feature::SecurityPolicies,
            Self::ChangeGrant { .. } => Feature::PrivilegeGrants,
            Self::Override { change, .. } => {
                let mut fields = change.set.iter().chain(&change.reset);
                let has_leaves = fields.any(|field| table_of(field).is_some());
                newest_used(Feature::Overrides, [(Feature::FieldKinds, has_leaves)])
            }
            Self::SetMaintenance { .. } => Feature::SiteSettings,
            Self::StartOneOff { .. } => Feature::OneOffs,
            Self::GenerateSecret { .. } => Feature::Databases,
            Self::RecordVolumeSources { .. } => Feature::VolumeSources,
            Self::AttachRepository { .. } => Feature::AttachedBackups,
            Self::Bucket(_) => Feature::ClusterBucket,
            Self::RecordStack { .. } => Feature::StackUpdates,
            Self::GitHost { .. } => Feature::ConsoleProjects,
            Self::Deploy { items } => newest(Feature::Base, items.iter().map(Gated::feature)),
            Self::DeployIf {
                items, rehearsal, ..
            } => {
                let base = newest_used(
                    Feature::Orchestration,
                    [(Feature::Rehearsals, !rehearsal.is_default())],
                );
                newest(base, items.iter().map(Gated::feature))
            }
            Self::Promote { items, .. } => {
                newest(Feature::Environments, items.iter().map(Gated::feature))
            }
            Self::Patch { item } => newest(Feature::Overrides, [item.feature()]),
            Self::If { then, .. } => newest(Feature::FirstRelease, [then.feature()]),
            Self::Audited { command, .. } => newest(Feature::Audit, [command.feature()]),
            Self::Batch(commands) => newest(Feature::Batches, commands.iter().map(Gated::feature)),
            Self::Admitted(admitted) => {
                newest(Feature::Admission, admitted.commands().map(Gated::feature))
            }
            Self::RunSteps(steps) => {
                newest(Feature::Orchestration, steps.iter().map(Gated::feature))
            }
            Self::Plan(plan) => plan.feature(),
            Self::ControlDeployment { action, .. } => action.feature(),
            Self::Resize { limits, .. } => limits.feature(),
            Self::SetEnvironment { rules, .. } => rules.feature(),
            Self::Autoscale(change) => change.step.feature(),
            Self::Backup { step, .. } => step.feature(),
            Self::Build { step, .. } => step.feature(),
            Self::MoveVolume { step, .. } => step.feature(),
            Self::ChangeNode { change, .. } => change.feature(),
            Self::Pipeline { change, .. } => change.feature(),
            Self::Database { change, .. } => change.feature(),
            Self::TemplateSource { change, .. } => change.feature(),
            Self::Artifact(change) => change.feature(),
            Self::Access(change) => change.feature(),
            Self::Webhook(change) => change.feature(),
            Self::Ingress(change) => change.feature(),
            Self::Alerts(change) => change.feature(),
            Self::Receiver(change) => change.feature(),
            Self::Council(change) => change.feature(),
            Self::Otlp(change) => change.feature(),
        }
    }
}

impl Gated for WorkloadSpec {
    fn feature(&self) -> Feature {
        newest(Feature::Base, required_features(self, |_| true))
    }
}

impl Gated for DeployItem {
    fn feature(&self) -> Feature {
        let Self {
            key: _,
            spec,
            source: _,
            deployment: _,
            file,
            provenance:
                Provenance {
                    is_from_compose,
                    commit,
                },
        } = self;
        newest_used(
            spec.feature(),
            [
                (Feature::ProjectFiles, file.is_some()),
                (Feature::ComposeOrigins, *is_from_compose),
                (Feature::Admission, commit.is_some()),
            ],
        )
    }
}

impl Gated for NewLimits {
    fn feature(&self) -> Feature {
        let Self {
            cpu: _,
            cpu_request,
            memory_request: _,
            memory_limit: _,
        } = self;
        newest_used(
            Feature::Orchestration,
            [(Feature::CpuRanges, cpu_request.is_some())],
        )
    }
}

impl Gated for EnvironmentRules {
    fn feature(&self) -> Feature {
        let Self {
            description: _,
            defaults,
            maximum: _,
            protected: _,
            approve_within: _,
            windows: _,
            frozen: _,
            require_login,
            login_exempt,
            initial_variables,
            initial_build_variables,
        } = self;
        newest_used(
            Feature::Environments,
            [
                (Feature::CpuRanges, defaults.cpu_request.is_some()),
                (
                    Feature::BuildVariables,
                    !initial_variables.is_empty() || !initial_build_variables.is_empty(),
                ),
                (
                    Feature::PrivateSites,
                    *require_login || !login_exempt.is_empty(),
                ),
            ],
        )
    }
}

impl Gated for Plan {
    fn feature(&self) -> Feature {
        let Self {
            place: _,
            stop: _,
            forget: _,
            deployments,
            remove: _,
            adopt,
            drain,
            migrate,
            share,
        } = self;
        let steps = newest(Feature::Base, deployments.iter().map(Gated::feature));
        let changes_replicas = !adopt.is_empty() || !drain.is_empty() || !migrate.is_empty();
        newest_used(
            steps,
            [
                (Feature::Orchestration, changes_replicas),
                (Feature::SurgeBeyondReservations, !share.is_empty()),
            ],
        )
    }
}
