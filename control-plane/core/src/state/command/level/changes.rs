//! The features that the changes and steps inside commands need.

use super::{Gated, newest, newest_used};
use crate::state::two_factor::TwoFactorChange;
use crate::state::{
    AccessChange, AlertChange, AlertStep, AlertSubject, ArtifactChange, AutoscaleStep, BackupStep,
    BackupTask, BuildStep, CouncilChange, DatabaseChange, DeploymentAction, DeploymentStep,
    Feature, IngressChange, IngressSettings, NodeChange, OtlpChange, PairChange, PairRequest,
    PipelineChange, ReceiverChange, RunStep, StageStep, TemplateSourceChange, Transition,
    VolumeMoveStep, WebhookChange,
};

impl Gated for DeploymentStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Progress { .. }
            | Self::Succeed { .. }
            | Self::Fail { .. }
            | Self::RolledBack { .. } => Feature::Base,
            Self::Promote { .. } => Feature::Orchestration,
            Self::Hold { .. }
            | Self::Admit { .. }
            | Self::Expire { .. }
            | Self::AwaitPrefetch { .. }
            | Self::Build { .. } => Feature::FirstRelease,
            Self::Judge { .. } => Feature::Verdicts,
            Self::Rehearsed { .. } => Feature::Rehearsals,
            Self::BackUp { .. } | Self::Visited { .. } => Feature::Admission,
            Self::EnterPhase { excused, .. } => {
                newest_used(Feature::Orchestration, [(Feature::FirstRelease, *excused)])
            }
        }
    }
}

impl Gated for DeploymentAction {
    fn feature(&self) -> Feature {
        match self {
            Self::Promote
            | Self::Pause
            | Self::Resume
            | Self::Abort
            | Self::Retry
            | Self::RollBack { .. } => Feature::Orchestration,
            Self::Approve { .. } => Feature::Environments,
            Self::AcceptBreaking => Feature::Rehearsals,
            Self::RepeatHeld => Feature::Admission,
            Self::RollBackCode { .. } | Self::RollBackDeploy { .. } | Self::Reject { .. } => {
                Feature::Verdicts
            }
        }
    }
}

impl Gated for RunStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Arm { .. }
            | Self::Due { .. }
            | Self::Deploy { .. }
            | Self::Begin { .. }
            | Self::Done { .. }
            | Self::AttemptFailed { .. }
            | Self::End { .. } => Feature::Orchestration,
        }
    }
}

impl Gated for NodeChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Labels(_)
            | Self::Pool(_)
            | Self::Cordon
            | Self::Uncordon
            | Self::Drain { .. }
            | Self::CancelDrain => Feature::Orchestration,
            Self::Set { .. } => Feature::FirstRelease,
            Self::DrainWithVolumes { .. } => Feature::VolumeMoves,
            Self::DrainForMaintenance { .. } => Feature::PlannedMaintenance,
        }
    }
}

impl Gated for ArtifactChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Stored {
                provenance: Some(provenance),
                ..
            } if !provenance.layers.is_empty() => Feature::Layers,
            Self::Evict { .. } => Feature::Layers,
            Self::Stored { .. } | Self::Lost { .. } | Self::Drop { .. } => Feature::FirstRelease,
        }
    }
}

impl Gated for BuildStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Succeed { sources, .. } if !sources.is_empty() => Feature::Runtimes,
            Self::Fail {
                reason: optimus_common::Reason::BuildFailed { cause: Some(_), .. },
            } => Feature::BuildCauses,
            Self::Wait { .. }
            | Self::Begin { .. }
            | Self::Progress { .. }
            | Self::Requeue { .. }
            | Self::Succeed { .. }
            | Self::Fail { .. }
            | Self::Cancel { .. } => Feature::FirstRelease,
        }
    }
}

impl Gated for BackupStep {
    fn feature(&self) -> Feature {
        match self {
            Self::EnterPhase {
                phase: crate::state::BackupPhase::Fetching,
                ..
            } => Feature::FetchFirst,
            Self::End { outcome, .. } if crate::state::is_typed(outcome) => {
                Feature::TypedBackupResults
            }
            Self::Arm { .. }
            | Self::Due { .. }
            | Self::EnterPhase { .. }
            | Self::End { .. }
            | Self::Cancel { .. }
            | Self::SetOverdue { .. }
            | Self::SetUnarchived { .. }
            | Self::Delete { .. } => Feature::FirstRelease,
            Self::DeleteSnapshots { .. } => Feature::SnapshotDeletion,
            Self::RecordDamage { .. } => Feature::CorruptRepositories,
            Self::ChooseHostPath { .. } | Self::ExpireWal(_) => Feature::HostPathsAndWalHorizons,
            Self::AcceptData { .. } => Feature::OpenFailures,
            Self::SetDefaultCopy { .. } => Feature::DefaultBackups,
            Self::WalStatus { .. } => Feature::WalStatus,
            Self::Import(_) | Self::Rescan(_) => Feature::AttachedBackups,
            Self::Request { task, .. } => task.feature(),
            Self::RestoreAs { task, database, .. } => newest(
                newest_used(
                    Feature::RestoreAs,
                    [(Feature::ReplacingRestores, database.replaces)],
                ),
                [task.feature(), database.spec.feature()],
            ),
        }
    }
}

impl Gated for BackupTask {
    fn feature(&self) -> Feature {
        match self {
            Self::Restore {
                before: Some(_), ..
            } => Feature::RestoreBeforeTransaction,
            Self::Backup
            | Self::BackupDirectories { .. }
            | Self::Restore { .. }
            | Self::Check { .. }
            | Self::Forget { .. }
            | Self::Copy { .. }
            | Self::Drill { .. }
            | Self::Transfer { .. } => Feature::FirstRelease,
        }
    }
}

impl Gated for VolumeMoveStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Begin(_)
            | Self::Rebind
            | Self::Succeed { .. }
            | Self::Fail { .. }
            | Self::CleanUp => Feature::VolumeMoves,
            Self::Erased(_) => Feature::LocalData,
            Self::Run { task, .. } => newest(Feature::VolumeMoves, [task.feature()]),
        }
    }
}

impl Gated for AccessChange {
    fn feature(&self) -> Feature {
        match self {
            Self::AddUser { .. }
            | Self::RemoveUser { .. }
            | Self::SetUser { .. }
            | Self::SetRole { .. }
            | Self::RemoveRole { .. }
            | Self::Bind(_)
            | Self::Unbind(_)
            | Self::AddKey { .. }
            | Self::RemoveKey { .. }
            | Self::OpenSession { .. }
            | Self::Refresh { .. }
            | Self::EndSession { .. }
            | Self::Used { .. }
            | Self::AddSigningKey { .. }
            | Self::SetFederatedUser { .. }
            | Self::SetProvider { .. }
            | Self::RemoveProvider { .. }
            | Self::ApproveLogin { .. }
            | Self::OpenApprovedSession { .. }
            | Self::ReplaceSigningKeys { .. }
            | Self::SetIssuer { .. } => Feature::FirstRelease,
            Self::Invite { .. } | Self::RevokeInvitation { .. } | Self::AcceptInvitation { .. } => {
                Feature::Invitations
            }
            Self::TwoFactor(change) => change.feature(),
            Self::EndAdminSession { .. } => Feature::AdminLogouts,
        }
    }
}

impl Gated for TwoFactorChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Enable { .. }
            | Self::UseCode { .. }
            | Self::ReplaceRecoveryCodes { .. }
            | Self::Remove { .. }
            | Self::SetRequired(_) => Feature::TwoFactor,
        }
    }
}

impl Gated for WebhookChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Set { hook, .. } if hook.include_logs => Feature::DeliveredLogs,
            Self::Set { .. } | Self::Remove { .. } | Self::Progress { .. } => Feature::FirstRelease,
            Self::Dropped { .. } => Feature::Notifications,
        }
    }
}

impl Gated for IngressChange {
    fn feature(&self) -> Feature {
        match self {
            Self::SetCertificate { .. }
            | Self::RemoveCertificate { .. }
            | Self::Renew { .. }
            | Self::SetAccount { .. }
            | Self::ClearAccount
            | Self::SetChallenge { .. }
            | Self::ClearChallenge { .. }
            | Self::Issued { .. }
            | Self::OrderFailed { .. }
            | Self::Forget { .. } => Feature::Networking,
            Self::AddChallengeRecord(_)
            | Self::RemoveChallengeRecord(_)
            | Self::SuggestRenewal { .. } => Feature::AcmeExtensions,
            Self::SetDnsRecord { .. } | Self::SetDeadDnsTargets(_) => Feature::DnsRecords,
            Self::SetSettings(settings) => settings.feature(),
            Self::SetSealedSettings { settings, .. } => {
                newest(Feature::AcmeExtensions, [settings.feature()])
            }
        }
    }
}

impl Gated for IngressSettings {
    fn feature(&self) -> Feature {
        let Self {
            base_domain: _,
            api_domain: _,
            trusted_proxies: _,
            proxy_protocol: _,
            ingress_label: _,
            acme,
            trusted_headers,
            reserved_ports,
            flat_urls,
            certificate_budget,
            fallback_certificate,
            dns_records,
        } = self;
        newest_used(
            Feature::Networking,
            [
                (
                    Feature::AcmeExtensions,
                    acme.dns.is_some() || acme.external_account.is_some(),
                ),
                (Feature::AcmeDnsTimeout, acme.dns_timeout.is_some()),
                (
                    Feature::IngressAuthority,
                    reserved_ports.is_some() || !trusted_headers.is_empty(),
                ),
                (
                    Feature::FlatUrls,
                    *flat_urls
                        || certificate_budget.is_some()
                        || !fallback_certificate.is_default(),
                ),
                (Feature::DnsRecords, !dns_records.is_default()),
            ],
        )
    }
}

impl Gated for AutoscaleStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Scale { .. } | Self::Hold { .. } | Self::Used => Feature::Autoscaling,
        }
    }
}

impl Gated for AlertChange {
    fn feature(&self) -> Feature {
        match self {
            Self::RemoveRule { .. }
            | Self::Silence(_)
            | Self::Unsilence { .. }
            | Self::Acknowledge { .. } => Feature::Alerts,
            Self::SetRule { spec, .. } => newest_used(
                Feature::Alerts,
                [
                    (Feature::ProblemAlerts, spec.needs_version_7()),
                    (Feature::DeploymentAlerts, spec.needs_version_8()),
                    (Feature::LogAlerts, spec.search.is_some()),
                    (Feature::ClusterBucket, spec.needs_version_9()),
                ],
            ),
            Self::Evaluated { steps, .. } => {
                newest(Feature::Alerts, steps.iter().map(Gated::feature))
            }
        }
    }
}

impl Gated for AlertStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Set(_, alert) if alert.change.is_some() || alert.preview => Feature::Changes,
            Self::Set(key, _) | Self::End(key) => key.subject.feature(),
            Self::Announce(_) => Feature::Changes,
        }
    }
}

impl Gated for AlertSubject {
    fn feature(&self) -> Feature {
        match self {
            Self::Node(_) | Self::Cluster | Self::Workload(_) => Feature::Alerts,
            Self::Repository(_) => Feature::ProblemAlerts,
        }
    }
}

impl Gated for ReceiverChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Set { topics, .. } if !topics.is_default() => Feature::Changes,
            Self::Set { settings, .. } if settings.include_logs => Feature::DeliveredLogs,
            Self::Set { .. } | Self::Remove { .. } | Self::Progress { .. } => {
                Feature::Notifications
            }
        }
    }
}

impl Gated for CouncilChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Record { .. }
            | Self::Apply { .. }
            | Self::Snooze { .. }
            | Self::Dismiss { .. }
            | Self::Conclude { .. }
            | Self::SetPolicy { .. }
            | Self::SetPaused(_) => Feature::Council,
        }
    }
}

impl Gated for OtlpChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Set { .. } | Self::Remove => Feature::Otlp,
        }
    }
}

impl Gated for PipelineChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Disconnect
            | Self::HookRegistered { .. }
            | Self::PinHostKeys { .. }
            | Self::Polled { .. }
            | Self::PollFailed { .. }
            | Self::Start(_)
            | Self::Cancel { .. }
            | Self::Retry { .. }
            | Self::Approve { .. }
            | Self::JobsRemoved { .. }
            | Self::Reported { .. }
            | Self::OpenPreview { .. }
            | Self::ClosePullRequest { .. }
            | Self::ExpirePreview { .. }
            | Self::ForgetPreview { .. } => Feature::Pipelines,
            Self::Commented { .. } => Feature::ConsoleProjects,
            Self::Accept { .. } => Feature::Admission,
            Self::Connect { settings, .. } => {
                let limits_trust =
                    !settings.allowed_refs.is_empty() || !settings.untrusted_authors.is_empty();
                let previews = &settings.previews;
                let options = [previews.inherit, previews.comment, previews.scale_to_zero];
                newest_used(
                    Feature::Pipelines,
                    [
                        (Feature::PipelineTrust, limits_trust),
                        (Feature::PrivateSites, previews.require_login == Some(true)),
                        (
                            Feature::PrivatePreviews,
                            previews.require_login == Some(false),
                        ),
                        (
                            Feature::ConsoleProjects,
                            options.iter().any(Option::is_some),
                        ),
                    ],
                )
            }
            Self::Stage { step, .. } => step.feature(),
        }
    }
}

impl Gated for StageStep {
    fn feature(&self) -> Feature {
        match self {
            Self::Begin
            | Self::Record(_)
            | Self::Hold { .. }
            | Self::Fetched { .. }
            | Self::Skip { .. }
            | Self::Succeed
            | Self::Fail { .. }
            | Self::TimeOut
            | Self::Aborted => Feature::Pipelines,
            Self::Withdraw { .. } => Feature::PipelineTrust,
            Self::Hazards(_) => Feature::Admission,
        }
    }
}

impl Gated for DatabaseChange {
    fn feature(&self) -> Feature {
        match self {
            Self::RotatePassword { .. } | Self::PasswordChanged { .. } | Self::RevealUrl => {
                Feature::Databases
            }
            Self::Pair { change, .. } => change.feature(),
            Self::Checkup { .. } | Self::Upgrade(_) => Feature::DatabaseCare,
        }
    }
}

impl Gated for PairChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Health(health) if health.primary_unreachable => Feature::UnreachablePrimary,
            Self::Health(health) if health.has_unsynced_slots => Feature::DatabaseCare,
            Self::Health(_) | Self::Dissolve => Feature::Databases,
            Self::Transition(transition) => transition.feature(),
            Self::Request(request) => {
                newest(Feature::Databases, request.iter().map(Gated::feature))
            }
        }
    }
}

impl Gated for PairRequest {
    fn feature(&self) -> Feature {
        match self {
            Self::Switchover | Self::ReleaseStandby => Feature::Databases,
        }
    }
}

impl Gated for Transition {
    fn feature(&self) -> Feature {
        match self {
            Self::Started { .. }
            | Self::Detach
            | Self::Rebuild { .. }
            | Self::Resync
            | Self::Synced { .. }
            | Self::Drain
            | Self::CancelSwitchover
            | Self::Promote { .. }
            | Self::Confirm { .. }
            | Self::Reinstate
            | Self::Recovered { .. } => Feature::Databases,
        }
    }
}

impl Gated for TemplateSourceChange {
    fn feature(&self) -> Feature {
        match self {
            Self::Set { .. } | Self::Fetched { .. } | Self::Remove => Feature::TemplateSources,
        }
    }
}
