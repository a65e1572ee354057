//! The privileges on a node that a workload gets only from a cluster administrator.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::WorkloadKey;
use crate::spec::normalize_host_path;

/// Maximum length of a privilege's text.
const TEXT_MAX: usize = 4200;

/// One way for a workload to reach beyond its own user or container. Its text, such as `mount:/srv`, is stored.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Privilege {
    /// A process runs as an account of the node, and so has that account's files and groups.
    User(String),
    SandboxNone,
    /// A container joins the host's network, or a network of the engine that other containers use.
    Network(String),
    /// A container mounts a host path, which may be the engine's socket.
    Mount {
        path: String,
        read_only: bool,
    },
    Device {
        path: String,
        read_only: bool,
    },
    Capability(String),
    Privileged,
    HostPid,
    HostRoot,
    /// Backups go to a host directory. The agent writes there as root, and follows the symlinks that it finds.
    BackupDirectory(String),
}

/// Privileges of one workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PrivilegeGrant {
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// Each is `root`, `user:NAME`, `sandbox-none`, `network:NAME`, `mount:PATH`, `mount-ro:PATH`, `device:PATH`,
    /// `device-ro:PATH`, `backup:PATH`, `capability:NAME`, `privileged`, `host-pid` or `host-root`.
    #[schema(value_type = Vec<String>)]
    pub privileges: BTreeSet<Privilege>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a privilege; use root, user:NAME, sandbox-none, network:NAME, mount:/PATH, mount-ro:/PATH, device:/PATH, \
     device-ro:/PATH, backup:/PATH, capability:NAME, privileged, host-pid or host-root"
)]
pub struct UnknownPrivilege(String);

impl Privilege {
    pub fn mount(path: &str, read_only: bool) -> Self {
        let path = normalize_host_path(path).display().to_string();
        Privilege::Mount { path, read_only }
    }

    pub fn device(path: &str, read_only: bool) -> Self {
        let path = normalize_host_path(path).display().to_string();
        Privilege::Device { path, read_only }
    }

    pub fn backup_directory(path: &str) -> Self {
        Privilege::BackupDirectory(normalize_host_path(path).display().to_string())
    }

    /// Returns whether `granted` allows this. A path does not cover those below it, which a workload can turn into symlinks.
    pub fn is_covered_by(&self, granted: &BTreeSet<Privilege>) -> bool {
        let mut writable = self.clone();
        if let Privilege::Mount { read_only, .. } | Privilege::Device { read_only, .. } =
            &mut writable
        {
            *read_only = false;
        }
        granted.contains(self) || granted.contains(&writable)
    }
}

impl PrivilegeGrant {
    /// Returns the privileges as arguments for a shell. They are quoted, because an administrator runs what a developer wrote.
    pub fn arguments(&self) -> String {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/:._-".contains(c);
        let words = self.privileges.iter().map(|privilege| {
            let text = privilege.to_string();
            match text.chars().all(is_plain) {
                true => text,
                false => format!("'{}'", text.replace('\'', r"'\''")),
            }
        });
        Vec::from_iter(words).join(" ")
    }

    /// Returns the command with which an administrator makes this grant.
    pub fn command(&self) -> String {
        format!("optimus policy grant {} {}", self.key, self.arguments())
    }

    /// Returns the next step for a user whose change needs `grants`.
    pub fn hint(grants: &[PrivilegeGrant]) -> String {
        let commands = Vec::from_iter(grants.iter().map(PrivilegeGrant::command));
        format!(
            "ask a cluster administrator to run `{}`",
            commands.join(" && ")
        )
    }
}

impl fmt::Display for Privilege {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = |read_only: &bool| if *read_only { "-ro" } else { "" };
        match self {
            Privilege::User(name) if name == "root" => f.write_str("root"),
            Privilege::User(name) => write!(f, "user:{name}"),
            Privilege::SandboxNone => f.write_str("sandbox-none"),
            Privilege::Network(name) => write!(f, "network:{name}"),
            Privilege::Mount { path, read_only } => write!(f, "mount{}:{path}", suffix(read_only)),
            Privilege::Device { path, read_only } => {
                write!(f, "device{}:{path}", suffix(read_only))
            }
            Privilege::Capability(name) => write!(f, "capability:{name}"),
            Privilege::Privileged => f.write_str("privileged"),
            Privilege::HostPid => f.write_str("host-pid"),
            Privilege::HostRoot => f.write_str("host-root"),
            Privilege::BackupDirectory(path) => write!(f, "backup:{path}"),
        }
    }
}

impl FromStr for Privilege {
    type Err = UnknownPrivilege;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let unknown = || UnknownPrivilege(text.chars().take(100).collect());
        if text.len() > TEXT_MAX {
            return Err(unknown());
        }
        let is_absolute = |path: &str| path.starts_with('/');
        Ok(match text.split_once(':') {
            None => match text {
                "root" => Privilege::User(text.to_owned()),
                "sandbox-none" => Privilege::SandboxNone,
                "privileged" => Privilege::Privileged,
                "host-pid" => Privilege::HostPid,
                "host-root" => Privilege::HostRoot,
                _ => return Err(unknown()),
            },
            Some((_, "")) => return Err(unknown()),
            Some(("user", name)) => Privilege::User(name.to_owned()),
            Some(("network", name)) => Privilege::Network(name.to_owned()),
            Some(("capability", name)) => Privilege::Capability(name.to_ascii_uppercase()),
            Some(("mount", path)) if is_absolute(path) => Privilege::mount(path, false),
            Some(("mount-ro", path)) if is_absolute(path) => Privilege::mount(path, true),
            Some(("device", path)) if is_absolute(path) => Privilege::device(path, false),
            Some(("device-ro", path)) if is_absolute(path) => Privilege::device(path, true),
            Some(("backup", path)) if is_absolute(path) => Privilege::backup_directory(path),
            Some(_) => return Err(unknown()),
        })
    }
}

impl From<Privilege> for String {
    fn from(privilege: Privilege) -> Self {
        privilege.to_string()
    }
}

impl TryFrom<String> for Privilege {
    type Error = UnknownPrivilege;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Privilege {
        text.parse().unwrap()
    }

    #[test]
    fn each_privilege_has_one_spelling() {
        for (text, canonical) in [
            ("user:root", "root"),
            ("backup:/mnt/disk/", "backup:/mnt/disk"),
            ("capability:net_admin", "capability:NET_ADMIN"),
            ("mount-ro:/var/run/docker.sock", "mount-ro:/run/docker.sock"),
            ("mount:/srv//a:b/", "mount:/srv/a:b"),
        ] {
            assert_eq!(parse(text).to_string(), canonical);
            assert_eq!(parse(text), parse(canonical));
        }
        for text in ["", "all", "user:", "mount", "mount:srv", "root:1"] {
            assert!(text.parse::<Privilege>().is_err(), "{text}");
        }
    }

    #[test]
    fn mount_covers_only_its_own_path_and_no_wider_mode() {
        let granted = BTreeSet::from(["mount:/srv/a", "mount-ro:/etc/b"].map(parse));
        for text in ["mount:/srv/a", "mount-ro:/srv/a", "mount-ro:/etc/b"] {
            assert!(parse(text).is_covered_by(&granted), "{text}");
        }
        for text in [
            "mount:/srv",
            "mount:/srv/a/link",
            "mount:/srv/a/..",
            "mount:/etc/b",
        ] {
            assert!(!parse(text).is_covered_by(&granted), "{text}");
        }
    }

    #[test]
    fn command_quotes_what_a_shell_would_interpret() {
        let grant = PrivilegeGrant {
            key: WorkloadKey {
                project: "shop".parse().unwrap(),
                environment: "prod".parse().unwrap(),
                workload: "web".parse().unwrap(),
            },
            privileges: ["root", "mount:/a'; id $x"].map(parse).into(),
        };
        assert_eq!(
            grant.command(),
            r"optimus policy grant shop/prod/web root 'mount:/a'\''; id $x'"
        );
    }
}
