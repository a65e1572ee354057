//! Converts the ways in which a service requests NVIDIA GPUs to one entry of `devices`.

use super::project::{Project, Service};
use crate::model::Severity;
use crate::source::Node;

/// The capabilities that select which of the driver's libraries a container gets.
const DRIVER_CAPABILITIES: [&str; 6] = [
    "compute", "compat32", "graphics", "utility", "video", "display",
];
/// The start of a GPU's name in the Container Device Interface.
const CDI_PREFIX: &str = "nvidia.com/gpu=";
const ALL_NOTE: &str = "the service gets one GPU instead of all; set `count` to request more";
const IDS_NOTE: &str =
    "the scheduler chooses the GPUs; select a model with `devices` in `x-optimus`";

/// Returns whether an entry of a service's `devices` names a GPU instead of a device file.
pub(super) fn is_cdi_name(device: &Node<'_>) -> bool {
    device
        .peek()
        .as_str()
        .is_some_and(|name| name.starts_with(CDI_PREFIX))
}

pub(super) fn convert(project: &mut Project<'_>, services: &mut [Service<'_>]) {
    let mut first_user: Option<String> = None;
    for service in services {
        let Some((node, count)) = requested(project, service) else {
            continue;
        };
        service.push("devices", format!("{count} nvidia/gpu"));
        match &first_user {
            Some(other) => {
                let why = format!(
                    "a GPU belongs to one replica at a time, so this service needs another one than {other}"
                );
                project.note(Severity::Breaks, &node, why);
            }
            None => first_user = Some(service.name.clone()),
        }
    }
}

/// Returns the first key that requests GPUs, and their number.
fn requested<'s>(project: &mut Project<'_>, service: &mut Service<'s>) -> Option<(Node<'s>, u32)> {
    let node = service.node.clone();
    let reservations = node.get("deploy").get("resources").get("reservations");
    let mut requests = Vec::new();
    for request in node.get("gpus").items() {
        let count = match request.accept(&["all"]) {
            true => Some(instead_of_all(project, &request)),
            false => read_request(project, service, &request, true),
        };
        requests.extend(count.map(|count| (request, count)));
    }
    for request in reservations.get("devices").items() {
        let count = read_request(project, service, &request, false);
        requests.extend(count.map(|count| (request, count)));
    }
    for device in node.get("devices").items().into_iter().filter(is_cdi_name) {
        let is_all = device.text().is_some_and(|name| name.ends_with("=all"));
        project.warn(&device, if is_all { ALL_NOTE } else { IDS_NOTE });
        requests.push((device, 1));
    }
    let runtime = node.get("runtime");
    if runtime.accept(&["nvidia"]) && requests.is_empty() {
        let count = instead_of_all(project, &runtime);
        requests.push((runtime, count));
    }
    let count = requests
        .iter()
        .fold(0, |sum: u32, (_, count)| sum.saturating_add(*count));
    let (first, _) = requests.into_iter().next()?;
    (count > 0).then_some((first, count))
}

fn instead_of_all(project: &mut Project<'_>, node: &Node<'_>) -> u32 {
    project.warn(node, ALL_NOTE);
    1
}

/// Reads a device request and returns its number of GPUs. A request for anything else is reported.
fn read_request(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    request: &Node<'_>,
    implies_gpu: bool,
) -> Option<u32> {
    let texts = |key: &str| -> Vec<String> {
        let items = request.get(key).items();
        items.iter().filter_map(Node::text).collect()
    };
    let mut capabilities = texts("capabilities");
    let ids = texts("device_ids");
    let is_nvidia = match request.get("driver").text().as_deref() {
        Some("nvidia") => true,
        Some("cdi") => !ids.is_empty() && ids.iter().all(|id| id.starts_with(CDI_PREFIX)),
        None | Some("") => implies_gpu || capabilities.iter().any(|name| name == "gpu"),
        Some(_) => false,
    };
    if !is_nvidia || !request.peek().is_object() {
        let why =
            "only NVIDIA GPUs are converted; request other devices with `devices` in `x-optimus`";
        project.report_as(Severity::Breaks, request, why);
        return None;
    }
    capabilities.retain(|name| DRIVER_CAPABILITIES.contains(&name.as_str()));
    if !capabilities.is_empty() {
        let name = "NVIDIA_DRIVER_CAPABILITIES".to_owned();
        service.env.insert(name, capabilities.join(","));
    }
    let count = request.get("count");
    if let Some(count) = count.parse::<u32>() {
        return Some(count);
    }
    count.accept(&["all", "-1"]);
    if ids.is_empty() || ids.iter().any(|id| id.ends_with("all")) {
        return Some(instead_of_all(project, request));
    }
    project.warn(&request.get("device_ids"), IDS_NOTE);
    u32::try_from(ids.len()).ok()
}
