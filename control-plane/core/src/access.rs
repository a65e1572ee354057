//! Role-based access control (RBAC): permissions, roles and scopes.
//!
//! ```text
//! user ana ──┐                              ┌─ deploy ┐
//!            ├─ binding ─▶ role developer ──┼─ scale  ├── in shop/prod
//! group eng ─┘                              └─ ...    ┘
//! ```
//! Anything that no role binding allows is denied. Project and environment names are compared exactly, never by prefix.
//! [`crate::grants`] evaluates the stored bindings.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use BuiltinRole::{Admin, Developer, Operator, Viewer};
use optimus_common::{Name, WorkloadKey};
use serde::{Deserialize, Serialize};

/// The built-in roles. Each role includes all permissions of the roles listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuiltinRole {
    Viewer,
    Developer,
    Operator,
    Admin,
}

impl BuiltinRole {
    pub const ALL: [BuiltinRole; 4] = [
        BuiltinRole::Viewer,
        BuiltinRole::Developer,
        BuiltinRole::Operator,
        BuiltinRole::Admin,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            BuiltinRole::Viewer => "viewer",
            BuiltinRole::Developer => "developer",
            BuiltinRole::Operator => "operator",
            BuiltinRole::Admin => "admin",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            BuiltinRole::Viewer => "can view everything except workload logs and data",
            BuiltinRole::Developer => {
                "can deploy and run workloads, read logs, exec into replicas and set secrets"
            }
            BuiltinRole::Operator => {
                "can also manage nodes, pools, quotas and volumes, and approve protected deployments"
            }
            BuiltinRole::Admin => "has all permissions",
        }
    }

    pub fn from_name(role: &str) -> Option<BuiltinRole> {
        BuiltinRole::ALL
            .into_iter()
            .find(|builtin| builtin.as_str() == role)
    }

    pub fn permissions(self) -> Permissions {
        Permission::ALL
            .iter()
            .filter(|p| p.rank().is_some_and(|rank| rank <= self))
            .copied()
            .collect()
    }
}

macro_rules! permissions {
    ($($(#[doc = $about:literal])+ $name:ident = $text:literal, $rank:expr;)+) => {
        /// The permission that an API route requires. Every route names exactly one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Permission { $($(#[doc = $about])+ $name,)+ }

        impl Permission {
            pub const ALL: &'static [Permission] = &[$(Permission::$name),+];

            pub fn as_str(self) -> &'static str {
                match self { $(Permission::$name => $text),+ }
            }

            /// Returns a one-sentence description of the permission.
            pub fn about(self) -> &'static str {
                match self { $(Permission::$name => concat!($($about),+).trim_ascii()),+ }
            }

            /// Returns the lowest built-in role with this permission. `None` means that no role needs it or can be
            /// given it.
            pub fn rank(self) -> Option<BuiltinRole> {
                match self { $(Permission::$name => $rank),+ }
            }
        }
    };
}

permissions! {
    /// Available without credentials: only health, version and the login methods.
    Public = "public", None;
    /// Available to every logged-in user: view their identity, change their password and end their sessions.
    Own = "own", None;
    /// View workloads, replicas, deployments and the cluster.
    View = "view", Some(Viewer);
    /// Deploy workloads and control deployments.
    Deploy = "deploy", Some(Developer);
    /// Set replica counts and resource limits.
    Scale = "scale", Some(Developer);
    /// Restart the replicas of workloads.
    Restart = "restart", Some(Developer);
    /// Stop workloads.
    Stop = "stop", Some(Developer);
    /// Remove workloads.
    Remove = "remove", Some(Developer);
    /// Acknowledge endpoint updates as a router.
    Route = "route", Some(Operator);
    /// Start and cancel job runs.
    Run = "run", Some(Developer);
    /// Read workload logs, which may contain sensitive data.
    Logs = "logs", Some(Developer);
    /// Run any command in a replica.
    Exec = "exec", Some(Developer);
    /// Run the actions defined in a workload's spec.
    Actions = "actions", Some(Developer);
    /// Forward connections to a replica's ports.
    Forward = "forward", Some(Developer);
    /// Read and write a replica's files.
    Files = "files", Some(Developer);
    /// Send a signal to a replica.
    Signal = "signal", Some(Developer);
    /// View nodes.
    Nodes = "nodes", Some(Viewer);
    /// Label, cordon, drain and remove nodes, and move replicas between them.
    NodesAdmin = "nodes:admin", Some(Operator);
    /// Set resource quotas for projects and environments.
    Quotas = "quotas:admin", Some(Operator);
    /// Create and deregister volumes.
    Volumes = "volumes", Some(Operator);
    /// Set and remove secrets. No permission allows reading them.
    Secrets = "secrets", Some(Developer);
    /// Create join tokens for new nodes.
    Tokens = "tokens", Some(Operator);
    /// Read the metrics of servers, nodes and replicas.
    Metrics = "metrics:view", Some(Viewer);
    /// Read events.
    Events = "events", Some(Viewer);
    /// Manage webhooks and notification receivers.
    Webhooks = "webhooks", Some(Operator);
    /// View the control plane's servers.
    Cluster = "cluster:view", Some(Viewer);
    /// Change server membership and transfer leadership.
    ClusterAdmin = "cluster:admin", Some(Admin);
    /// Export the full cluster state to a file, and admit servers.
    Admin = "admin", Some(Admin);
    /// Manage users, roles and role bindings, granting at most one's own permissions.
    Access = "access", Some(Admin);
    /// Read the audit log.
    Audit = "audit", Some(Admin);
    /// Approve another user's deployment to a protected or frozen environment.
    Approve = "approve", Some(Operator);
    /// Set the rules of environments.
    Environments = "environments:admin", Some(Operator);
    /// Create, browse and restore backups; together with `remove`, also delete them.
    Backup = "backup", Some(Operator);
    /// Read the connection URL of a database, which contains its password.
    DatabaseUrl = "database:url", Some(Developer);
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Error for an unknown permission name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown permission `{0}`")]
pub struct NoSuchPermission(pub String);

impl FromStr for Permission {
    type Err = NoSuchPermission;
    fn from_str(text: &str) -> Result<Self, NoSuchPermission> {
        let found = Permission::ALL
            .iter()
            .find(|p| p.as_str() == text && p.rank().is_some());
        found
            .copied()
            .ok_or_else(|| NoSuchPermission(text.chars().take(64).collect()))
    }
}

/// A set of permissions.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Permissions(u64);

const _: () = assert!(Permission::ALL.len() <= 64);

impl Permissions {
    pub fn contains(self, permission: Permission) -> bool {
        self.0 & (1 << permission as u32) != 0
    }
    pub fn iter(self) -> impl Iterator<Item = Permission> {
        Permission::ALL
            .iter()
            .copied()
            .filter(move |p| self.contains(*p))
    }
}

impl FromIterator<Permission> for Permissions {
    fn from_iter<I: IntoIterator<Item = Permission>>(all: I) -> Self {
        Permissions(all.into_iter().fold(0, |set, p| set | 1 << p as u32))
    }
}

impl fmt::Debug for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// The part of the cluster that an object belongs to or that a role binding applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// The cluster itself, and every project.
    Everything,
    Project(Name),
    Environment(Name, Name),
}

impl Scope {
    /// Builds a scope from optional names. Returns `None` for an environment without a project.
    pub fn new(project: Option<Name>, environment: Option<Name>) -> Option<Scope> {
        match (project, environment) {
            (None, None) => Some(Scope::Everything),
            (Some(project), None) => Some(Scope::Project(project)),
            (Some(project), Some(environment)) => Some(Scope::Environment(project, environment)),
            (None, Some(_)) => None,
        }
    }

    pub fn for_workload(key: &WorkloadKey) -> Scope {
        Scope::Environment(key.project.clone(), key.environment.clone())
    }

    pub fn project(&self) -> Option<&Name> {
        match self {
            Scope::Everything => None,
            Scope::Project(project) | Scope::Environment(project, _) => Some(project),
        }
    }

    pub fn environment(&self) -> Option<&Name> {
        match self {
            Scope::Environment(_, environment) => Some(environment),
            _ => None,
        }
    }

    /// Returns whether this scope equals or contains `other`.
    pub fn covers(&self, other: &Scope) -> bool {
        match self {
            Scope::Everything => true,
            Scope::Project(project) => other.project() == Some(project),
            Scope::Environment(..) => self == other,
        }
    }
}

/// Messages use the alternate form, `{scope:#}`. The plain form is part of the audit export, so it cannot change.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Everything if f.alternate() => f.write_str("the whole cluster"),
            Scope::Everything => f.write_str("everything"),
            Scope::Project(project) => write!(f, "{project}"),
            Scope::Environment(project, environment) => write!(f, "{project}/{environment}"),
        }
    }
}

/// Parses permission names, skipping unknown ones. A newer version may have stored names that this build never checks.
pub fn parse_known_permissions(names: &BTreeSet<String>) -> Permissions {
    names.iter().filter_map(|name| name.parse().ok()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn scope_covers_itself_and_children_but_not_name_prefixes() {
        let environment =
            |project, environment| Scope::Environment(name(project), name(environment));
        let shop = Scope::Project(name("shop"));
        assert!(
            Scope::Everything.covers(&shop)
                && shop.covers(&environment("shop", "prod"))
                && shop.covers(&shop)
        );
        for other in [
            Scope::Everything,
            Scope::Project(name("shop-2")),
            environment("shop-2", "prod"),
        ] {
            assert!(!shop.covers(&other), "{other}");
        }
        let prod = environment("shop", "prod");
        for other in [
            Scope::Everything,
            shop,
            environment("shop", "production"),
            environment("shop-2", "prod"),
        ] {
            assert!(!prod.covers(&other), "{other}");
        }
        assert_eq!(Scope::new(None, Some(name("prod"))), None);
    }

    #[test]
    fn each_builtin_role_includes_the_previous_one() {
        let all: Vec<Permissions> = BuiltinRole::ALL
            .into_iter()
            .map(BuiltinRole::permissions)
            .collect();
        for pair in all.windows(2) {
            assert!(
                pair[0].iter().all(|p| pair[1].contains(p)) && pair[0] != pair[1],
                "{pair:?}"
            );
        }
        let admin = BuiltinRole::Admin.permissions();
        assert!(
            Permission::ALL
                .iter()
                .all(|p| admin.contains(*p) != matches!(p, Permission::Public | Permission::Own))
        );
    }

    #[test]
    fn only_grantable_permissions_parse() {
        let names: BTreeSet<_> = Permission::ALL.iter().map(|p| p.as_str()).collect();
        assert_eq!(names.len(), Permission::ALL.len());
        for permission in Permission::ALL {
            assert_eq!(
                permission.as_str().parse().ok(),
                permission.rank().map(|_| *permission)
            );
            assert!(permission.about().ends_with('.'), "{permission}");
        }
    }
}
