//! Reports every key that no conversion step used.

use super::project::Project;
use crate::model::Severity::{self, Breaks, Detail, Differs};
use crate::source::Source;

/// Keys, separated by spaces, with the explanation to show if they were not converted.
const EXPLANATIONS: [(&str, Severity, &str); 20] = [
    (
        "restart condition max_attempts delay window",
        Detail,
        "a service that fails is restarted without limit, and a job is retried according to `runs.retries`",
    ),
    (
        "logging",
        Detail,
        "logs are stored on the node and read with `optimus logs`; `logs.size` sets the limit",
    ),
    ("runtime", Breaks, "the engine's default runtime is used"),
    (
        "dns dns_search dns_opt",
        Differs,
        "the node's DNS settings are used",
    ),
    (
        "network_mode",
        Breaks,
        "only `host`, `none`, `bridge` and `service:NAME` are supported",
    ),
    (
        "ipc uts userns_mode cgroup",
        Differs,
        "the container has its own namespace",
    ),
    (
        "use_api_socket",
        Breaks,
        "not supported; mount /var/run/docker.sock",
    ),
    ("working_dir", Breaks, "it must be an absolute path"),
    (
        "external",
        Breaks,
        "objects of the engine are not used; the project gets its own, which starts empty",
    ),
    (
        "nocopy",
        Differs,
        "not supported; a new volume starts with the image's files",
    ),
    (
        "internal",
        Differs,
        "not supported; the services can connect to the internet",
    ),
    (
        "driver driver_opts",
        Breaks,
        "drivers and their options are not supported; volumes are directories on the node, and networks are bridges",
    ),
    (
        "ipam",
        Breaks,
        "replicas have no fixed addresses; use service names",
    ),
    (
        "placement preferences spread",
        Differs,
        "set `constraints` and `spread` in `x-optimus`",
    ),
    (
        "uid gid mode",
        Differs,
        "not supported; the file is read-only, and every user of the container can read it",
    ),
    (
        "post_start pre_start",
        Breaks,
        "the hook does not run; set `before` or `release_command` in `x-optimus`",
    ),
    (
        "propagation rshared shared rslave slave",
        Breaks,
        "mounts do not propagate between the node and the container",
    ),
    ("develop", Detail, "only `docker compose watch` uses it"),
    ("selinux", Detail, "SELinux labels are not changed"),
    (
        "cpu_shares mem_swappiness memswap_limit oom_score_adj annotations labels pull_policy cache_from cache_to",
        Detail,
        "skipped, because the key or its value is not supported",
    ),
];

pub(super) fn report(project: &mut Project<'_>, source: &Source) {
    for node in source.unused() {
        let is_empty = node.peek().as_array().is_some_and(Vec::is_empty)
            || node
                .peek()
                .as_object()
                .is_some_and(|table| table.is_empty());
        let is_variable = node.path().iter().any(|key| key == "environment");
        // The specification reserves `x-` for other tools and for YAML anchors.
        if is_empty || (node.key().starts_with("x-") && !is_variable) {
            continue;
        }
        let (severity, why) = match node.path() {
            [section] | [section, _]
                if ["volumes", "secrets", "configs"].contains(&section.as_str()) =>
            {
                (Detail, "no service uses it")
            }
            [_, _, list, _, key] if list == "depends_on" && key == "restart" => (
                Detail,
                "a service is not restarted when its dependency changes",
            ),
            _ => {
                let known = EXPLANATIONS
                    .iter()
                    .find(|(keys, ..)| keys.split(' ').any(|key| key == node.key()));
                known.map_or(
                    (
                        Differs,
                        "skipped, because the key or its value is not supported",
                    ),
                    |(_, severity, why)| (*severity, *why),
                )
            }
        };
        project.note(severity, &node, why);
    }
}
