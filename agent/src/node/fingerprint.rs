//! Node fingerprinting: collects the hardware, OS and driver facts that the node reports to the control plane.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use optimus_common::protocol;
use optimus_common::protocol::{LOAD_STEP, NodeFingerprint};
use optimus_common::spec::build::{INLINE_ATTRIBUTE, SECRETS_ATTRIBUTE};
use optimus_common::spec::placement::architecture;
use optimus_common::units::{Bytes, Millicores};
use procfs::Current;

use crate::node::config::NodeConfig;

/// Capabilities of a driver on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriverFingerprint {
    pub name: &'static str,
    pub usable: bool,
    /// Limits that the driver cannot enforce on this host, each with the reason.
    pub unenforced: Vec<String>,
}

/// Node properties that come from the agent's configuration rather than from detection.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfiguredFacts {
    /// Node name. Defaults to the host name.
    pub name: Option<String>,
    pub address: String,
    pub ports: (u16, u16),
    pub labels: BTreeMap<String, String>,
    /// The agent's data directory, which is on the disk that workloads use.
    pub data_dir: PathBuf,
    /// The operator's node configuration: pool, reservations and devices.
    pub node_config: NodeConfig,
}

/// Collects the facts of this host. Unreadable values are logged and left empty, because a node with incomplete facts
/// is better than none. `tools` are the attributes that describe its toolchains.
pub fn gather(
    settings: &ConfiguredFacts,
    cgroup: &str,
    drivers: &[DriverFingerprint],
    tools: BTreeMap<String, String>,
) -> NodeFingerprint {
    let ConfiguredFacts {
        name,
        address,
        ports,
        labels,
        data_dir,
        node_config: config,
    } = settings;
    let host = rustix::system::uname();
    let unenforced = drivers
        .iter()
        .flat_map(|d| d.unenforced.iter().cloned())
        .collect();
    let (disk, disk_free) = disk_space(data_dir);
    let mut labels = labels.clone();
    labels.extend(config.labels.clone());
    let mut attributes = attributes(&host, cgroup, drivers);
    attributes.extend(tools);
    attributes.extend(
        config
            .container
            .allow
            .iter()
            .map(|access| (access.attribute(), "1".to_owned())),
    );
    NodeFingerprint {
        attributes,
        pool: config.pool.clone(),
        disk,
        disk_free,
        reserved: config.reserved,
        devices: config.devices.clone(),
        load: load(),
        name: name
            .clone()
            .unwrap_or_else(|| host.nodename().to_string_lossy().into_owned()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cpu: cores(),
        memory: memory(),
        arch: host.machine().to_string_lossy().into_owned(),
        kernel: host.release().to_string_lossy().into_owned(),
        cgroup: cgroup.to_owned(),
        unenforced,
        drivers: drivers
            .iter()
            .filter(|d| d.usable)
            .map(|d| d.name.to_owned())
            .collect(),
        ports: *ports,
        address: address.clone(),
        boot_id: boot_id(),
        labels,
        conditions: vec![],
        proxy: None,
    }
}

/// Returns the attributes that placement constraints can match, in addition to the standard node fields.
fn attributes(
    host: &rustix::system::Uname,
    cgroup: &str,
    drivers: &[DriverFingerprint],
) -> BTreeMap<String, String> {
    let text = |value: &std::ffi::CStr| value.to_string_lossy().into_owned();
    let mut found = BTreeMap::from([
        (
            "kernel.name".to_owned(),
            text(host.sysname()).to_lowercase(),
        ),
        ("kernel.version".to_owned(), text(host.release())),
        (
            "cpu.arch".to_owned(),
            architecture(&text(host.machine())).to_owned(),
        ),
        ("cpu.cores".to_owned(), (cores().0 / 1000).to_string()),
        ("cgroup.version".to_owned(), cgroup.to_owned()),
        (
            protocol::PROTOCOL_ATTRIBUTE.to_owned(),
            protocol::PROTOCOL.1.to_string(),
        ),
        (
            optimus_common::security_policy::NON_ROOT_ATTRIBUTE.to_owned(),
            "true".to_owned(),
        ),
        (
            optimus_common::spec::COMPOSE_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::KEPT_FILES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::FILE_VOLUMES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::APP_VOLUMES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::php_site::PHP_SITES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::network::UPLOADS_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::network::DOMAIN_PORTS_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::REGISTRY_CHECKS_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::SUBPATHS_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::RECORDED_IMAGES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::database::RESTORE_AS_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::backup::TIMELINE_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::backup::REHEARSAL_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (protocol::LOG_PULL_ATTRIBUTE.to_owned(), "1".to_owned()),
        (SECRETS_ATTRIBUTE.to_owned(), "1".to_owned()),
        (INLINE_ATTRIBUTE.to_owned(), "1".to_owned()),
        (
            optimus_common::backup::EXACT_RESTORES_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::SHARED_NETWORK_ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        (
            optimus_common::spec::database::ATTRIBUTE.to_owned(),
            "1".to_owned(),
        ),
        ("hostname".to_owned(), text(host.nodename())),
    ]);
    for driver in drivers.iter().filter(|d| d.usable) {
        found.insert(format!("driver.{}", driver.name), "1".to_owned());
    }
    match std::fs::read_to_string("/etc/os-release") {
        Ok(text) => found.extend(os_release(&text)),
        Err(error) => tracing::debug!(%error, "no /etc/os-release"),
    }
    found
}

/// Extracts `os.name` (`debian`) and `os.version` (`12`) from an os-release file.
fn os_release(text: &str) -> impl Iterator<Item = (String, String)> + '_ {
    text.lines().filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        let name = match key {
            "ID" => "os.name",
            "VERSION_ID" => "os.version",
            _ => return None,
        };
        Some((
            name.to_owned(),
            value
                .trim_matches('"')
                .chars()
                .filter(|c| !c.is_control())
                .take(64)
                .collect(),
        ))
    })
}

/// Returns the size of the disk that holds `dir`, and the space available to non-root users.
fn disk_space(dir: &Path) -> (Bytes, Bytes) {
    match rustix::fs::statvfs(dir) {
        Ok(fs) => {
            // Round free space down to whole GiB, so that the facts change less often.
            let free = fs.f_bavail.saturating_mul(fs.f_frsize);
            (
                Bytes(fs.f_blocks.saturating_mul(fs.f_frsize)),
                Bytes(free >> 30 << 30),
            )
        }
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "failed to read the disk size");
            (Bytes(0), Bytes(0))
        }
    }
}

/// Returns the one-minute load average in thousandths of total CPU capacity, rounded down to `LOAD_STEP`.
pub fn load() -> u16 {
    let Ok(average) = procfs::LoadAverage::current() else {
        return 0;
    };
    let thousandths = f64::from(average.one) * 1_000_000.0 / f64::from(cores().0.max(1));
    (thousandths.clamp(0.0, 1000.0) as u16) / LOAD_STEP * LOAD_STEP
}

/// Returns the id that changes at each boot. Empty if unreadable, which is treated like no recorded id.
pub fn boot_id() -> String {
    match procfs::sys::kernel::random::boot_id() {
        Ok(id) => id.trim().to_owned(),
        Err(error) => {
            tracing::warn!(%error, "failed to read the boot id");
            String::new()
        }
    }
}

fn cores() -> Millicores {
    // Count the cores this process may use, not the machine's: an agent in a container may have fewer.
    match std::thread::available_parallelism() {
        Ok(cores) => Millicores(
            u32::try_from(cores.get())
                .unwrap_or(u32::MAX / 1000)
                .saturating_mul(1000),
        ),
        Err(error) => {
            let cpus = procfs::CpuInfo::current()
                .map(|c| c.num_cores())
                .unwrap_or(1);
            tracing::warn!(%error, cpus, "failed to determine the number of usable cores");
            Millicores(u32::try_from(cpus).unwrap_or(1).saturating_mul(1000))
        }
    }
}

pub fn memory() -> Bytes {
    match procfs::Meminfo::current() {
        Ok(info) => Bytes(info.mem_total),
        Err(error) => {
            tracing::warn!(%error, "failed to read the memory size");
            Bytes(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gathers_cores_memory_and_boot_id() {
        let settings = ConfiguredFacts {
            name: None,
            address: "10.0.0.7".into(),
            ports: (20_000, 29_999),
            labels: BTreeMap::new(),
            data_dir: "/".into(),
            node_config: NodeConfig::default(),
        };
        let driver = DriverFingerprint {
            name: "process",
            usable: true,
            unenforced: vec!["cpu: no controller".into()],
        };
        let tools = BTreeMap::from([("toolchain.go".to_owned(), "1.22.1".to_owned())]);
        let facts = gather(
            &settings,
            "v1",
            &[
                driver,
                DriverFingerprint {
                    name: "container",
                    usable: false,
                    unenforced: vec![],
                },
            ],
            tools,
        );
        assert!(facts.cpu.0 >= 1000 && facts.memory.0 > 1 << 20);
        assert!(facts.disk.0 > 0 && facts.load.is_multiple_of(LOAD_STEP));
        assert_eq!(facts.attributes["kernel.name"], "linux");
        assert_eq!(
            (
                facts.attributes["kernel.version"].as_str(),
                facts.attributes["driver.process"].as_str()
            ),
            (facts.kernel.as_str(), "1")
        );
        assert!(!facts.attributes.contains_key("driver.container"));
        assert_eq!(facts.attributes["toolchain.go"], "1.22.1");
        let debian: Vec<_> = os_release("ID=debian\nVERSION_ID=\"12\"\nNAME=x\n").collect();
        assert_eq!(
            debian,
            [
                ("os.name".to_owned(), "debian".to_owned()),
                ("os.version".to_owned(), "12".to_owned())
            ]
        );
        assert!(!facts.name.is_empty() && !facts.kernel.is_empty() && facts.boot_id.len() == 36);
        assert_eq!(
            (facts.drivers, facts.unenforced),
            (
                vec!["process".to_owned()],
                vec!["cpu: no controller".to_owned()]
            )
        );
    }
}
