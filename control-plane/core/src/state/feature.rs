//! Behaviour that starts at a cluster version, because older servers would store or decide something else.

use optimus_common::spec::build::toolchains;

use super::{Command, State};

/// A capability that every server must have before any server uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Commands carry their actor.
    Audit,
    /// Environments are stored as rows.
    Environments,
    /// Deployments record their phase changes.
    PhaseHistory,
    /// Replacing the root key invalidates prepared keys that the old one encrypted.
    RootKeyChecks,
    /// Events store their details instead of a rendered message.
    StructuredEvents,
    /// Proxies are reported as routers, with a limit of their own.
    ProxyRouters,
    Alerts,
    /// Builds can receive secrets.
    BuildSecrets,
    /// Containers have engine options, aliases and image volumes, and a deploy holds its project file once.
    Compose,
    Council,
    /// A workload can reserve less CPU than its limit.
    CpuRanges,
    /// Managed databases, generated secrets and the references that the control plane resolves.
    Databases,
    /// ACME can use DNS-01, an external account binding and renewal information.
    AcmeExtensions,
    /// A Dockerfile build can have a target or arguments.
    DockerfileOptions,
    /// The watch period also rolls back for 5xx responses, and allows for outages of undeclared dependencies.
    ErrorWatch,
    /// Repeated events are coalesced, and OOM kills of child processes are recorded.
    EventRepeats,
    /// A file that a node cannot execute is tried on other nodes, also if the agent reports the details.
    ExecFaults,
    /// Services can fail over from their backups, and backups left on a lost node are skipped.
    Failover,
    /// Default URLs can be flat, new certificates are counted, and the fallback certificate can be chosen.
    FlatUrls,
    /// Hosts belong to environments, ports can be reserved, and further forwarding headers can be trusted.
    IngressAuthority,
    /// Invitations are stored.
    Invitations,
    /// Node faults affect placement.
    NodeFaults,
    /// Receivers are stored, and dropped messages are counted.
    Notifications,
    /// Commands can run in one-off replicas.
    OneOffs,
    /// Releases record their overrides, and dropped settings are reported.
    Overrides,
    Pipelines,
    /// Connections limit refs and authors, runs can be withdrawn, and the user behind a run requests its deployments.
    PipelineTrust,
    /// Services, environments and previews can require authentication at the ingress.
    PrivateSites,
    /// Alerts report failing jobs, missing replicas, repositories and tunnels.
    ProblemAlerts,
    /// Workloads record the project file that deployed them.
    ProjectFiles,
    /// A release has its commit from the moment it is created.
    ReleaseCommits,
    /// Crashes after a deployment count against its release.
    ReleaseWatch,
    /// Projects can forbid privileges, and protected environments use no builds of unprotected ones.
    SecurityPolicies,
    /// Services can have redirects, response headers, compression, custom pages and maintenance mode.
    SiteSettings,
    /// Nodes report all their toolchain versions, and builds record the ones they used.
    Toolchains,
    /// Volumes are created on first use and can be moved.
    VolumeMoves,
    /// The status of WAL archiving is recorded.
    WalStatus,
}

impl Feature {
    /// Returns the first cluster version with this feature. A released value never changes.
    pub const fn level(self) -> u32 {
        use Feature::*;
        match self {
            Audit | Environments | PhaseHistory | RootKeyChecks | StructuredEvents => 4,
            ProxyRouters => 5,
            Alerts | Council | DockerfileOptions | EventRepeats | NodeFaults | Notifications
            | Pipelines | ProjectFiles | ReleaseWatch | VolumeMoves | WalStatus => 6,
            BuildSecrets | ErrorWatch | ExecFaults | FlatUrls | IngressAuthority
            | PipelineTrust | ProblemAlerts | ReleaseCommits | SecurityPolicies => 7,
            AcmeExtensions => 7,
            Compose => 7,
            CpuRanges => 7,
            Databases => 7,
            Failover => 7,
            Invitations => 7,
            PrivateSites => 7,
            OneOffs => 7,
            Overrides => 7,
            SiteSettings => 7,
            Toolchains => toolchains::SINCE_VERSION,
        }
    }
}

impl State {
    /// Returns the cluster version, or 0 before the cluster is created.
    pub fn cluster_version(&self) -> u32 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.version)
    }

    /// Returns whether every server has `feature`.
    pub fn supports(&self, feature: Feature) -> bool {
        self.cluster_version() >= feature.level()
    }

    /// Returns whether every server can decode `command`, so that it may be proposed.
    pub fn supports_command(&self, command: &Command) -> bool {
        self.cluster_version() >= command.level()
    }
}
