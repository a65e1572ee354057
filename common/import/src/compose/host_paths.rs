//! Decides what a mount of a path on the node needs, and explains its effect.

use optimus_common::spec::{is_engine_socket, is_system_path};

use super::project::{Project, Service};
use super::{extension, options};
use crate::model::Severity;
use crate::source::Node;

/// The parents of the agent's default data directory.
const DATA_DIR_PARENTS: [&str; 3] = ["/", "/var", "/var/lib"];
/// The directories that usually contain the socket of the container engine.
const SOCKET_DIRS: [&str; 2] = ["/run", "/var/run"];

/// Accounts for the mount `node` of the absolute path `source`.
pub(super) fn convert(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    node: &Node<'_>,
    source: &str,
    read_only: bool,
) {
    let note = match source {
        "/" if !read_only => {
            return project.refuse(
                node,
                "/ contains the agent's data directory, so it can only be mounted read-only; add `:ro`",
            );
        }
        path if read_only && DATA_DIR_PARENTS.contains(&path) => {
            service.set("container.host_root", true);
            options::needs_consent(project, node, "host-root");
            // The short syntax makes each option a key.
            node.get("rslave").mark_used();
            node.get("bind")
                .get("propagation")
                .accept(&["rslave", "slave"]);
            format!(
                "{source} shows the file systems that are mounted when the container starts, except Optimus's directories, /dev, /run \
                 and, without `pid: host`, /proc"
            )
        }
        path if DATA_DIR_PARENTS.contains(&path) => {
            let why = format!(
                "{source} usually contains the agent's data directory, and can then only be mounted read-only; add `:ro`"
            );
            return project.note(Severity::Breaks, node, why);
        }
        path if is_engine_socket(path) || SOCKET_DIRS.contains(&path) => {
            options::needs_consent(project, node, "engine-socket");
            let image = service.node.peek()["image"].as_str().unwrap_or_default();
            let name = image
                .rsplit('/')
                .next()
                .and_then(|last| last.split([':', '@']).next());
            if matches!(name, Some("traefik" | "caddy-docker-proxy")) {
                project.note(
                    Severity::Breaks,
                    &service.node,
                    "the ingress replaces this proxy and reads its labels; remove the service",
                );
            }
            format!("{source} controls the node's engine, where containers have no Compose labels")
        }
        path if is_system_path(path) => return,
        path if read_only
            || service.kind == "daemon"
            || is_declared_shared(project, service, path) =>
        {
            format!("{source} must exist on every node that runs a replica, and is not backed up")
        }
        _ => format!(
            "{source} must exist on the node (`mkdir -p {source}`) and is not backed up; the services that use it stay on one node, unless \
             `x-optimus: {{container: {{shared_paths: [{source}]}}}}` says that all nodes share it"
        ),
    };
    project.warn(node, note);
}

fn is_declared_shared(project: &Project<'_>, service: &Service<'_>, path: &str) -> bool {
    [&project.root, &service.node]
        .into_iter()
        .filter_map(|table| table.peek()[extension::KEY]["container"]["shared_paths"].as_array())
        .flatten()
        .filter_map(|shared| shared.as_str())
        .any(|shared| std::path::Path::new(path).starts_with(shared))
}
