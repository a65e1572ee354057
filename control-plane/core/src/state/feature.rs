//! The cluster version and the agent capability that each feature needs.
//!
//! Live code asks only about the features above [`LEVEL_MIN`]. The others decide how old log entries are replayed.

use std::borrow::Cow;

use optimus_common::protocol::PROTOCOL_ATTRIBUTE;
use optimus_common::security_policy::NON_ROOT_ATTRIBUTE;
use optimus_common::spec::{COMPOSE_ATTRIBUTE, HostAccess, WorkloadSpec, database};

use super::command::CommandError;
use super::{Command, State};

/// Defines [`Feature`] from lines of the form `Name = level;` or `Name = level, agent: capability;`.
macro_rules! features {
    (@capability) => { None };
    (@capability $capability:expr) => { Some($capability) };
    ($($(#[$doc:meta])* $name:ident = $level:expr $(, agent: $capability:expr)?;)+) => {
        /// Behaviour that every server must have before any server uses it, or that an agent must have to run a
        /// workload. Features are ordered by their position in the list, not by level.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $name),+
        }

        impl Feature {
            const ALL: &[Feature] = &[$(Feature::$name),+];

            /// Returns the first cluster version with this feature. A released value never changes.
            pub const fn level(self) -> u32 {
                match self {
                    $(Feature::$name => $level),+
                }
            }

            /// Returns the capability that a node needs to run a workload with this feature.
            pub(crate) fn agent_capability(self) -> Option<AgentCapability> {
                match self {
                    $(Feature::$name => features!(@capability $($capability)?)),+
                }
            }
        }
    };
}

features! {
    /// A new cluster starts at this level, registers its first server and then raises its version.
    Base = 1;
    /// Servers and nodes can be removed.
    MemberRemoval = 2;
    /// Jobs, daemons, placement rules, quotas, volumes, secrets, phased deployments and key rotation.
    Orchestration = 3;

    /// Commands carry their actor.
    Audit = 4;
    /// Environments are stored as rows.
    Environments = 4;
    /// The rest of release 0.1.0, such as access control, artifacts, builds, backups and webhooks.
    FirstRelease = 4;
    /// Deployments record their phase changes.
    PhaseHistory = 4;
    /// Replacing the root key invalidates prepared keys that the old one encrypted.
    RootKeyChecks = 4;
    /// Events store their details instead of a rendered message.
    StructuredEvents = 4;

    /// The ingress, the network settings of a workload and references in `env`.
    Networking = 5;
    /// Proxies are reported as routers, with a limit of their own.
    ProxyRouters = 5;

    Alerts = 6;
    /// Services can scale automatically.
    Autoscaling = 6;
    /// Containers have the settings of `WorkloadSpec::uses_container_extensions`.
    ContainerOptions = 6;
    Council = 6;
    /// A Dockerfile build can have a target or arguments.
    DockerfileOptions = 6;
    /// Repeated events are coalesced, and OOM kills of child processes are recorded.
    EventRepeats = 6;
    /// Workloads declare their metrics and alert rules.
    Monitoring = 6;
    /// Node faults affect placement.
    NodeFaults = 6;
    /// Receivers are stored, and dropped messages are counted.
    Notifications = 6;
    /// Logs and metrics can be exported with OTLP.
    Otlp = 6;
    Pipelines = 6;
    /// Workloads record the project file that deployed them.
    ProjectFiles = 6;
    /// Crashes after a deployment count against its release.
    ReleaseWatch = 6;
    /// Nodes report all their toolchain versions, and builds record the ones they used.
    Toolchains = 6;
    /// Volumes are created on first use and can be moved.
    VolumeMoves = 6;
    /// The status of WAL archiving is recorded.
    WalStatus = 6;

    /// ACME can use DNS-01, an external account binding and renewal information.
    AcmeExtensions = 7;
    /// Several commands can be applied atomically.
    Batches = 7;
    /// Builds can receive secrets.
    BuildSecrets = 7;
    /// A workload can reserve less CPU than its limit.
    CpuRanges = 7;
    /// Managed databases, generated secrets and the references that the control plane resolves.
    Databases = 7;
    /// The watch period also rolls back for 5xx responses, and allows for outages of undeclared dependencies.
    ErrorWatch = 7;
    /// A file that a node cannot execute is tried on other nodes, also if the agent reports the details.
    ExecFaults = 7;
    /// Services can fail over from their backups, and backups left on a lost node are skipped.
    Failover = 7;
    /// Default URLs can be flat, new certificates are counted, and the fallback certificate can be chosen.
    FlatUrls = 7;
    /// Hosts belong to environments, ports can be reserved, and further forwarding headers can be trusted.
    IngressAuthority = 7;
    /// Invitations are stored.
    Invitations = 7;
    /// Commands can run in one-off replicas.
    OneOffs = 7;
    /// Releases record their overrides, and dropped settings are reported.
    Overrides = 7;
    /// Connections limit refs and authors, runs can be withdrawn, and the user behind a run requests its deployments.
    PipelineTrust = 7;
    /// Services, environments and previews can require authentication at the ingress.
    PrivateSites = 7;
    /// Alerts report failing jobs, missing replicas, repositories and tunnels.
    ProblemAlerts = 7;
    /// A release has its commit from the moment it is created.
    ReleaseCommits = 7;
    /// Projects can forbid privileges, and protected environments use no builds of unprotected ones.
    SecurityPolicies = 7;
    /// Services can have redirects, response headers, compression, custom pages and maintenance mode.
    SiteSettings = 7;
    /// Stack templates can come from a Git repository.
    TemplateSources = 7;

    /// Releases have verdicts, a deploy is rolled back as a unit, and a change of settings starts nothing.
    Verdicts = 8;
    /// The mount sources of Compose files are recorded with their volumes.
    VolumeSources = 8;
    /// A new backup schedule starts with a backup, and a restore stops the other users of a shared volume.
    StackBackups = 8;
    /// The removal of a volume is recorded for dumps too, and records whether the files stay on the node.
    VolumeRemovals = 8;
    /// A workload records why it is stopped, and a backup or a restore that stops it yields to deployments and to users.
    Suspensions = 8;
    /// A failed backup run stays in the history until its task has succeeded, and backups of a partial restore are marked.
    OpenFailures = 8;
    /// A backup can be deleted from a single destination.
    SnapshotDeletion = 8;
    /// Host paths and engine volumes tie their users to a node, unless they are declared as shared.
    LocalData = 8;
    /// Containers are kept off the ports that a node's ingress holds.
    IngressPorts = 8;
    /// A workload can turn off the masking of secrets in its logs.
    UnmaskedLogs = 8;
    /// A build can carry the text of its Dockerfile.
    InlineDockerfiles = 8;
    /// Alerts report failed deployments, rejected requests and failing receivers, and a resolved alert says that it ended.
    DeploymentAlerts = 8;
    /// A release records the image of its tag, and a pull that advances extends a deployment's deadline.
    RecordedImages = 8;
    /// The backups of another cluster can be attached.
    AttachedBackups = 8;
    /// The WAL of a new primary continues the backups of its predecessor at once.
    WalHandover = 8;
    /// Receivers and webhooks can opt in to text from workloads.
    DeliveredLogs = 8;
    /// An in-place restore fetches its data before it stops the workload, and goes ahead of verifications.
    FetchFirst = 8;
    /// A backup can be restored as a new database.
    RestoreAs = 8;
    /// Password logins can need a second factor.
    TwoFactor = 8;
    /// A logout of the admin token's session applies on every server, and to its site tokens.
    AdminLogouts = 8;
    /// Removing a project, an environment or a user revokes the access that was granted by its name.
    RevokeOnRemoval = 8;
    /// Databases have checkups and upgrades, and the logical slots that a standby lacks are recorded.
    DatabaseCare = 8;
    /// A repository stays corrupt until a check of the same data passes.
    CorruptRepositories = 8;
    /// Backups keep the retention that they were taken with, and those without a database are recorded.
    RetentionTerms = 8;
    /// The database server of each backup and the pauses of WAL archiving are recorded, and a restore can omit volumes.
    BackupOrigins = 8;
    /// Ranges of an environment's logs can be purged.
    LogPurges = 8;
    /// An alert rule can count the log lines that match a search.
    LogAlerts = 8;
    /// The wait for the TXT record of a DNS-01 challenge is a setting.
    AcmeDnsTimeout = 8;
    /// DNS records follow the healthy ingress nodes, and names that point to dead nodes are recorded.
    DnsRecords = 8;
    /// A drain announces how long its host will be away, and can be for a reboot.
    PlannedMaintenance = 8;
    /// Variables reach builds, releases keep their source, and a new workload can start with overrides.
    BuildVariables = 8;
    /// A build records where its tools came from.
    Runtimes = 9;
    /// Settings that select a framework's configuration reach build steps.
    FrameworkSettings = 9;
    /// A failed build records its cause.
    BuildCauses = 9;
    /// Build output is stored as layers, and old releases make room on a full disk.
    Layers = 9;
    /// Changes are stored, one planner answers every rollback, and receivers can announce deploys.
    Changes = 9;
    /// Backup runs have typed results.
    TypedBackupResults = 9;
    /// The history of a workload's data is stored as epochs, and failed reads outlast their runs.
    DataHistory = 9;
    /// A pair records that its standby cannot reach a primary that runs.
    UnreachablePrimary = 9;
    /// The WAL has a retention of its own, and its size is recorded.
    WalRetention = 9;
    /// The cluster has a bucket for its state, its artifacts and all data without another destination.
    ClusterBucket = 9;
    /// A restore can stop just before a transaction.
    RestoreBeforeTransaction = 9;
    /// Environments remember their Compose files, images are checked for updates, and a Compose service with data may start slowly.
    StackUpdates = 9;
    /// Git hosts have stored tokens, previews have comments and inherit services, and workloads can follow another.
    ConsoleProjects = 9;
    /// A site that is removed and deployed again keeps its login and its list of allowed addresses.
    KeptProtection = 9;
    /// A deploy can wait for the rehearsal of a release command.
    Rehearsals = 9;
    /// Releases record how their replicas answered, and a readiness check can ask for a connection only.
    FirstAnswers = 10;
    /// Replicas report kills at their stop deadline, and replicas and builds report that their node ran out of memory.
    KillCauses = 10;
    /// A restore can replace an existing database with its copy.
    ReplacingRestores = 10;
    /// The extra replica of a rolling update can exceed its node's reservations.
    SurgeBeyondReservations = 10;
    /// Dynamic host ports are closed to the outside, unless a spec opens them.
    ClosedPorts = 10;
    /// The ingress can block clients, and limit their requests for a path.
    ClientBlocking = 10;
    /// A release records that it was converted from a Compose file.
    ComposeOrigins = 10;
    /// Services and git connections from earlier releases get the same defaults as new ones.
    UniformDefaults = 10;
    /// Previews require login unless their connection turns it off.
    PrivatePreviews = 10;
    /// An override holds one key of a table, and a rollback keeps the standing fields.
    FieldKinds = 10;
    /// A spec records its default variables and `secrets = "all"`, and new image services get the shared variables.
    EnvironmentValues = 10;
    /// Administrators include or exempt host paths, and a WAL without a retention expires when it is large.
    HostPathsAndWalHorizons = 10;
    /// An administrator can grant privileges to a workload ahead of its deploy.
    PrivilegeGrants = 10;
    /// A change is one command with its secrets and records, has hazards and a backup gate, and records its commit and first visit.
    Admission = 10;
    /// Volumes are backed up daily without a policy, and copied to another node.
    DefaultBackups = 10;

    // The scheduler reports missing capabilities in this order. A feature at level 1 needs nothing from the servers.

    /// The agent applies the settings of `WorkloadSpec::container_extension`.
    ContainerExtensions = 6, agent: AgentCapability::ContainerExtensions;
    /// The agent runs managed databases and receives the values of resolved references.
    DatabaseRuntime = 1, agent: AgentCapability::Attribute {
        name: database::ATTRIBUTE,
        reason: "databases and these references in `env` require a newer agent",
    };
    /// Containers have engine options, aliases and image volumes, and a deploy holds its project file once.
    Compose = 7, agent: AgentCapability::Attribute {
        name: COMPOSE_ATTRIBUTE,
        reason: "these container settings require a newer agent",
    };
    /// Containers can mount a directory of a volume.
    Subpaths = 8, agent: AgentCapability::Attribute {
        name: optimus_common::spec::SUBPATHS_ATTRIBUTE,
        reason: "mounting a directory of a volume requires a newer agent",
    };
    PrivilegedContainers = 1, agent: AgentCapability::HostAccess(HostAccess::Privileged);
    HostDevices = 1, agent: AgentCapability::HostAccess(HostAccess::Devices);
    HostPid = 1, agent: AgentCapability::HostAccess(HostAccess::HostPid);
    EngineSocket = 1, agent: AgentCapability::HostAccess(HostAccess::EngineSocket);
    HostRoot = 8, agent: AgentCapability::HostAccess(HostAccess::HostRoot);
    /// A container can join the network of another service, and can keep the engine's DNS settings.
    SharedNetworks = 8, agent: AgentCapability::Attribute {
        name: optimus_common::spec::SHARED_NETWORK_ATTRIBUTE,
        reason: "shared networks require a newer agent",
    };
    /// A process can mount a volume inside its working directory.
    AppVolumes = 9, agent: AgentCapability::Attribute {
        name: optimus_common::spec::APP_VOLUMES_ATTRIBUTE,
        reason: "a relative mount path requires a newer agent",
    };
    /// A volume can keep a single file.
    FileVolumes = 10, agent: AgentCapability::Attribute {
        name: optimus_common::spec::FILE_VOLUMES_ATTRIBUTE,
        reason: "a volume for a single file requires a newer agent",
    };
    /// `optimus serve` can run PHP.
    PhpSites = 10, agent: AgentCapability::Attribute {
        name: optimus_common::spec::php_site::PHP_SITES_ATTRIBUTE,
        reason: "`optimus serve --php` requires a newer agent",
    };
    /// The ingress can serve the files of a volume.
    Uploads = 10, agent: AgentCapability::Attribute {
        name: optimus_common::spec::network::UPLOADS_ATTRIBUTE,
        reason: "`ingress.uploads` requires a newer agent",
    };
    /// Each domain can lead to its own port.
    DomainPorts = 9, agent: AgentCapability::Attribute {
        name: optimus_common::spec::network::DOMAIN_PORTS_ATTRIBUTE,
        reason: "`ingress.ports` requires a newer agent",
    };
    /// The agent refuses to run a replica as root if the security policy forbids it.
    NonRoot = 1, agent: AgentCapability::Attribute {
        name: NON_ROOT_ATTRIBUTE,
        reason: "the security policy requires a newer agent",
    };
}

/// The highest [`Cluster::version`](super::Cluster::version) that this build supports: that of its newest feature.
pub const LEVEL: u32 = {
    let mut highest = 0;
    let mut index = 0;
    while index < Feature::ALL.len() {
        let level = Feature::ALL[index].level();
        if level > highest {
            highest = level;
        }
        index += 1;
    }
    highest
};

/// The lowest cluster version at which a server works: that of the previous release. Below it, a server only replays its
/// log and raises the version.
pub const LEVEL_MIN: u32 = 9;

/// An ability that an agent announces with a node attribute.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AgentCapability {
    /// Agents report the attribute `name` from some release on. `reason` tells the user why it is required.
    Attribute {
        name: &'static str,
        reason: &'static str,
    },
    /// Protocol version 8, which is the first that agents report as an attribute.
    ContainerExtensions,
    /// Access to the host that the node's operator must allow.
    HostAccess(HostAccess),
}

impl AgentCapability {
    /// Returns the attribute that a node with this capability has.
    pub(crate) fn attribute(self) -> Cow<'static, str> {
        match self {
            Self::Attribute { name, .. } => name.into(),
            Self::ContainerExtensions => PROTOCOL_ATTRIBUTE.into(),
            Self::HostAccess(access) => access.attribute().into(),
        }
    }

    /// Describes the constraint that keeps `spec` off a node without this capability.
    pub(crate) fn rule(self, spec: &WorkloadSpec) -> String {
        let attribute = self.attribute();
        match self {
            Self::Attribute { reason, .. } => format!("{attribute} ({reason})"),
            Self::ContainerExtensions => {
                let setting = spec.container_extension().unwrap_or("the container");
                format!("{attribute} >= 8 (required by {setting})")
            }
            Self::HostAccess(access) => format!("{attribute} ({})", access.remedy()),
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
        debug_assert!(
            feature.level() > LEVEL_MIN,
            "every working cluster has {feature:?}"
        );
        self.cluster_version() >= feature.level()
    }

    /// Returns whether the cluster is below [`LEVEL_MIN`], so that it must be upgraded before it does any work.
    pub fn awaits_upgrade(&self) -> bool {
        (self.cluster.as_ref()).is_some_and(|cluster| cluster.version < LEVEL_MIN)
    }

    /// Checks that `command` may be proposed. A server that cannot decode a command stops, and one that drops a field diverges.
    ///
    /// # Errors
    /// Fails if a server may not understand the command, or if the cluster awaits an upgrade that the command is no part of.
    pub fn check_level(&self, command: &Command) -> Result<(), CommandError> {
        let Some(cluster) = self.cluster.as_ref().map(|cluster| cluster.version) else {
            return Ok(());
        };
        let needed = match is_part_of_upgrade(command) {
            true => command.level(),
            false => command.level().max(LEVEL_MIN),
        };
        match needed <= cluster {
            true => Ok(()),
            false => Err(CommandError::ClusterVersionTooLow { cluster, needed }),
        }
    }
}

/// Returns whether a command registers a server, removes one that would block the upgrade, or raises the version.
fn is_part_of_upgrade(command: &Command) -> bool {
    match command {
        Command::Audited { command, .. } | Command::If { then: command, .. } => {
            is_part_of_upgrade(command)
        }
        _ => matches!(
            command,
            Command::CreateCluster { .. }
                | Command::AdmitServer { .. }
                | Command::ServerUp { .. }
                | Command::RemoveServer { .. }
                | Command::ForgetServer { .. }
                | Command::RaiseVersion { .. }
        ),
    }
}
