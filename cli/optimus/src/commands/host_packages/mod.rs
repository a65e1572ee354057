//! The host's packages that a node needs and cannot download. `optimus doctor` checks them, and `optimus setup`
//! installs the optional ones on request.

mod auto_updates;
mod installation;
mod table;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};

use optimus_agent::driver::container::engine::SOCKETS;
use optimus_agent::toolchains::DEFAULT_PATH;
use optimus_cli::commands::setup_questions::Extra;

pub use self::installation::Installation;
use self::installation::Manager;
use self::table::{COMPILER, Evidence, Package, REQUIRED};

const LIBRARY_DIRS: [&str; 8] = [
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/lib/x86_64-linux-gnu",
    "/lib/aarch64-linux-gnu",
    "/usr/lib64",
    "/lib64",
    "/usr/lib",
    "/lib",
];
const APPARMOR_ENABLED: &str = "/sys/module/apparmor/parameters/enabled";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Distribution {
    /// Debian up to 12, and Ubuntu.
    Debian,
    /// Debian 13 and later, where Docker's CLI is a package of its own.
    Debian13,
    Fedora,
    AmazonLinux,
    /// RHEL and its rebuilds, which have no package of Docker.
    RedHat,
    Suse,
}

impl Distribution {
    /// Reads the contents of `/etc/os-release`.
    fn parse(os_release: &str) -> Option<Self> {
        let value = |key: &str| {
            let mut lines = os_release.lines();
            let found = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            found.unwrap_or_default().trim_matches(['"', '\''])
        };
        // Testing and unstable have no version.
        let is_before_13 = value("VERSION_ID").parse().is_ok_and(|n: u32| n < 13);
        // ID_LIKE lists the closest relative first.
        let mut names = [value("ID")].into_iter().chain(value("ID_LIKE").split(' '));
        names.find_map(|name| match name {
            "ubuntu" => Some(Self::Debian),
            "debian" if is_before_13 => Some(Self::Debian),
            "debian" => Some(Self::Debian13),
            "fedora" if value("ID") == "ol" => Some(Self::RedHat),
            "fedora" => Some(Self::Fedora),
            "amzn" => Some(Self::AmazonLinux),
            "rhel" | "centos" => Some(Self::RedHat),
            "suse" | "opensuse" | "sles" => Some(Self::Suse),
            _ => None,
        })
    }

    fn manager(self) -> Manager {
        match self {
            Self::Debian | Self::Debian13 => Manager::Apt,
            Self::Fedora | Self::AmazonLinux | Self::RedHat => Manager::Dnf,
            Self::Suse => Manager::Zypper,
        }
    }
}

/// Something that the host lacks.
#[derive(Debug, PartialEq, Eq)]
pub struct Missing {
    pub names: Vec<&'static str>,
    /// `None` if the distribution is unknown, or has no such package.
    pub installation: Option<Installation>,
}

impl Missing {
    /// Returns the next step for the user.
    pub fn remedy(&self) -> String {
        match &self.installation {
            Some(installation) => format!("run `{installation}`"),
            None => format!("install {}", self.names.join(", ")),
        }
    }
}

/// The installed files of a host.
pub struct System {
    root: PathBuf,
    distribution: Option<Distribution>,
}

impl System {
    pub fn local() -> Self {
        Self::at(Path::new("/"))
    }

    fn at(root: &Path) -> Self {
        let os_release = fs::read_to_string(root.join("etc/os-release"))
            .or_else(|_| fs::read_to_string(root.join("usr/lib/os-release")));
        System {
            root: root.to_owned(),
            distribution: Distribution::parse(&os_release.unwrap_or_default()),
        }
    }

    /// Returns what is missing of the package's dependencies, which a tarball does not install.
    pub fn missing_dependencies(&self) -> Option<Missing> {
        self.missing_of(&REQUIRED)
    }

    pub fn missing(&self, extra: Extra) -> Option<Missing> {
        match extra {
            Extra::Docker => self.missing_docker(),
            Extra::Compiler => self.missing_of(&COMPILER),
            Extra::Updates => self.missing_auto_updates(),
        }
    }

    fn missing_of(&self, table: &[Package]) -> Option<Missing> {
        let absent: Vec<&Package> = table.iter().filter(|row| !self.has(row.evidence)).collect();
        let installation = self.distribution.map(|distribution| {
            let manager = distribution.manager();
            Installation::new(manager, absent.iter().map(|row| row.name(manager)))
        });
        let names: Vec<_> = absent.iter().map(|row| row.evidence.name()).collect();
        (!names.is_empty()).then_some(Missing {
            names,
            installation,
        })
    }

    /// Any engine's socket counts. The agent prefers Docker's, so adding it would hide the containers of Podman.
    fn missing_docker(&self) -> Option<Missing> {
        let has_socket = SOCKETS.iter().any(|socket| self.path(socket).exists());
        let has_daemon = self.has(Evidence::Program("dockerd"));
        let lacks_cli = self.distribution == Some(Distribution::Debian13)
            && !self.has(Evidence::Program("docker"));
        if has_socket && !(has_daemon && lacks_cli) {
            return None;
        }
        let installation = self.distribution.and_then(|distribution| {
            let mut packages = match has_daemon {
                true => Vec::new(),
                false => self.docker_packages(distribution)?,
            };
            packages.extend(lacks_cli.then_some("docker-cli"));
            let mut installation = Installation::new(distribution.manager(), packages);
            installation.starts_docker = !has_socket;
            Some(installation)
        });
        Some(Missing {
            names: vec!["Docker"],
            installation,
        })
    }

    fn docker_packages(&self, distribution: Distribution) -> Option<Vec<&'static str>> {
        // Docker only recommends AppArmor's parser, but starts no container without it if the kernel has AppArmor.
        let lacks_parser = !self.has(Evidence::Program("apparmor_parser"))
            && fs::read(self.path(APPARMOR_ENABLED)).is_ok_and(|value| value.starts_with(b"Y"));
        Some(match distribution {
            Distribution::Debian | Distribution::Debian13 if lacks_parser => {
                vec!["docker.io", "apparmor"]
            }
            Distribution::Debian | Distribution::Debian13 => vec!["docker.io"],
            Distribution::Fedora => vec!["moby-engine", "docker-cli"],
            Distribution::AmazonLinux | Distribution::Suse => vec!["docker"],
            Distribution::RedHat => return None,
        })
    }

    /// Programs count only in the `PATH` of builds and workloads.
    fn has(&self, evidence: Evidence) -> bool {
        let is_in = |dir: &str, name: &str| self.path(dir).join(name).exists();
        match evidence {
            Evidence::Library(name) => LIBRARY_DIRS.iter().any(|dir| is_in(dir, name)),
            Evidence::Program(name) => DEFAULT_PATH.split(':').any(|dir| is_in(dir, name)),
            Evidence::Data(_, paths) => paths.iter().any(|path| self.path(path).exists()),
        }
    }

    fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }
}
