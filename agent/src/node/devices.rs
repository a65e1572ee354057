//! Determines which devices an allocation may and may not open.
//!
//! Only devices discovered through the node configuration ([`crate::node::config`]) are managed. An allocation may open
//! the files of its assigned devices, but not those of other managed devices. Unmanaged devices keep the host's
//! permissions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use optimus_common::protocol::DeviceGroup;
use optimus_common::spec::AssignedDevice;

use crate::isolation::DeviceNode;

/// The devices this node offers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Devices(Vec<DeviceGroup>);

/// Device access of one allocation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DeviceAccess {
    /// Device files the allocation may open, in assignment order.
    pub paths: Vec<String>,
    /// Environment variables that identify the assigned devices.
    pub env: BTreeMap<String, String>,
    /// Managed devices that the allocation must not open.
    pub denied: BTreeSet<DeviceNode>,
}

impl Devices {
    pub fn new(groups: Vec<DeviceGroup>) -> Self {
        Devices(groups)
    }

    /// Resolves the assigned devices of an allocation. The error is a user-facing message that names the missing
    /// device.
    pub fn access_for(&self, assigned: &[AssignedDevice]) -> Result<DeviceAccess, String> {
        let mut access = DeviceAccess::default();
        let mut by_kind = BTreeMap::<String, Vec<String>>::new();
        let mut nvidia = Vec::new();
        for device in assigned {
            let AssignedDevice { kind, id } = device;
            let group = self
                .0
                .iter()
                .find(|group| kind_of(group) == *kind && group.ids.contains(id));
            let group =
                group.ok_or_else(|| format!("device {kind} {id} no longer exists on this node"))?;
            let kind_paths = by_kind.entry(group.kind.clone()).or_default();
            for path in group.paths.get(id).into_iter().flatten() {
                if !kind_paths.contains(path) {
                    kind_paths.push(path.clone());
                }
                if !access.paths.contains(path) {
                    access.paths.push(path.clone());
                }
            }
            if group.vendor == "nvidia" {
                nvidia.push(id.clone());
            }
        }
        for (kind, paths) in by_kind {
            access.env.insert(
                format!("OPTIMUS_DEVICE_{}", env_suffix(&kind)),
                paths.join(","),
            );
        }
        if !nvidia.is_empty() {
            access
                .env
                .insert("NVIDIA_VISIBLE_DEVICES".to_owned(), nvidia.join(","));
        }
        let mut allowed = BTreeSet::new();
        for path in &access.paths {
            allowed.insert(
                DeviceNode::from_path(Path::new(path))
                    .map_err(|error| format!("device file {path}: {error}"))?,
            );
        }
        // Missing device files need no deny rule: they cannot be opened anyway.
        let managed = self
            .0
            .iter()
            .flat_map(|group| group.paths.values().flatten());
        access.denied = managed
            .filter_map(|path| DeviceNode::from_path(Path::new(path)).ok())
            .filter(|node| !allowed.contains(node))
            .collect();
        Ok(access)
    }
}

fn kind_of(group: &DeviceGroup) -> String {
    format!("{}/{}/{}", group.vendor, group.kind, group.name)
}

/// Converts a device kind such as `gpu` to part of an environment variable name.
fn env_suffix(kind: &str) -> String {
    kind.chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_uppercase()
            } else {
                '_'
            }
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn group(vendor: &str, devices: &[(&str, &str)]) -> DeviceGroup {
        DeviceGroup {
            vendor: vendor.into(),
            kind: "gpu-x".into(),
            name: "m".into(),
            ids: devices.iter().map(|(id, _)| (*id).into()).collect(),
            paths: devices
                .iter()
                .map(|(id, path)| ((*id).into(), vec![(*path).into(), "/dev/tty".into()]))
                .collect(),
            ..DeviceGroup::default()
        }
    }

    fn assigned(vendor: &str, id: &str) -> AssignedDevice {
        AssignedDevice {
            kind: format!("{vendor}/gpu-x/m"),
            id: id.into(),
        }
    }

    #[test]
    fn allocation_may_open_only_assigned_devices() {
        let devices = Devices::new(vec![group(
            "nvidia",
            &[("a", "/dev/zero"), ("b", "/dev/full")],
        )]);
        let access = devices.access_for(&[assigned("nvidia", "a")]).unwrap();
        assert_eq!(access.paths, ["/dev/zero", "/dev/tty"]);
        assert_eq!(access.env["OPTIMUS_DEVICE_GPU_X"], "/dev/zero,/dev/tty");
        assert_eq!(access.env["NVIDIA_VISIBLE_DEVICES"], "a");
        // A file shared by both devices is allowed for the holder of either.
        assert_eq!(
            access.denied,
            [DeviceNode {
                block: false,
                major: 1,
                minor: 7
            }]
            .into()
        );
        let nothing = devices.access_for(&[]).unwrap();
        assert_eq!(
            (nothing.paths.len(), nothing.env.len(), nothing.denied.len()),
            (0, 0, 3)
        );
        assert_eq!(
            Devices::default().access_for(&[]).unwrap(),
            DeviceAccess::default()
        );
    }

    #[test]
    fn missing_device_is_named_in_error() {
        let devices = Devices::new(vec![group("acme", &[("a", "/nonexistent/acme0")])]);
        assert!(
            devices
                .access_for(&[assigned("acme", "z")])
                .unwrap_err()
                .contains("acme/gpu-x/m z")
        );
        assert!(
            devices
                .access_for(&[assigned("acme", "a")])
                .unwrap_err()
                .contains("/nonexistent/acme0")
        );
        assert_eq!(
            devices.access_for(&[]).unwrap().denied.len(),
            1,
            "only the device file that exists must be denied"
        );
    }
}
