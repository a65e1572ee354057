//! The packages by distribution. A test compares the files in `packaging` with these tables.

use self::Evidence::{Data, Library, Program};
use super::installation::Manager;

/// The file that shows that a package, or an equivalent, is installed.
#[derive(Debug, Clone, Copy)]
pub enum Evidence {
    Library(&'static str),
    Program(&'static str),
    /// A description, and the paths at which distributions keep the data.
    Data(&'static str, &'static [&'static str]),
}

impl Evidence {
    pub fn name(self) -> &'static str {
        match self {
            Library(name) | Program(name) | Data(name, _) => name,
        }
    }
}

pub struct Package {
    pub evidence: Evidence,
    /// The names for apt, dnf and zypper.
    names: [&'static str; 3],
}

impl Package {
    pub fn name(&self, manager: Manager) -> &'static str {
        let [apt, dnf, zypper] = self.names;
        match manager {
            Manager::Apt => apt,
            Manager::Dnf => dnf,
            Manager::Zypper => zypper,
        }
    }
}

const fn package(evidence: Evidence, names: [&'static str; 3]) -> Package {
    Package { evidence, names }
}

const CA_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The host packages that the agent, downloaded runtimes and the scripts of databases need, apart from glibc and a shell.
pub const REQUIRED: [Package; 12] = [
    package(
        Data("CA certificates", &CA_BUNDLES),
        [
            "ca-certificates",
            "ca-certificates",
            "ca-certificates-mozilla",
        ],
    ),
    // Node.js 25 and later.
    package(
        Library("libatomic.so.1"),
        ["libatomic1", "libatomic", "libatomic1"],
    ),
    // mise and Node.js.
    package(
        Library("libgcc_s.so.1"),
        ["libgcc-s1", "libgcc", "libgcc_s1"],
    ),
    // Node.js, and many Python wheels.
    package(
        Library("libstdc++.so.6"),
        ["libstdc++6", "libstdc++", "libstdc++6"],
    ),
    // Java, and many Python wheels.
    package(Library("libz.so.1"), ["zlib1g", "zlib", "libz1"]),
    // Python and Ruby look up protocols and services by name.
    package(
        Data("/etc/protocols", &["/etc/protocols", "/usr/etc/protocols"]),
        ["netbase", "setup", "netcfg"],
    ),
    // Python and Ruby have no time zones of their own, and Rails does not start without them.
    package(
        Data("time zones", &["/usr/share/zoneinfo/Etc/UTC"]),
        ["tzdata", "tzdata", "timezone"],
    ),
    // The scripts of databases that run as processes.
    package(Program("awk"), ["mawk", "gawk", "gawk"]),
    package(Program("flock"), ["util-linux"; 3]),
    package(Program("tar"), ["tar"; 3]),
    package(Program("xargs"), ["findutils"; 3]),
    // The agent closes the ports of replicas with it.
    package(Program("nft"), ["nftables"; 3]),
];

/// What gems, node-gyp and cgo need to build native code. node-gyp is written in Python.
pub const COMPILER: [Package; 4] = [
    package(Program("cc"), ["build-essential", "gcc", "gcc"]),
    package(Program("c++"), ["build-essential", "gcc-c++", "gcc-c++"]),
    package(Program("make"), ["build-essential", "make", "make"]),
    package(Program("python3"), ["python3"; 3]),
];
