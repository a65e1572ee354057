//! Checks the container engine, which only container workloads need.

use std::path::{Path, PathBuf};

use optimus_agent::driver::container::engine::{Engine, EngineInfo, EngineState};
use optimus_cli::commands::setup_questions::Extra;
use optimus_host::env::HostEnv;

use super::process::is_root;
use super::report::{Check, NEEDS_ROOT, Verdict};
use super::roles::Agent;
use crate::commands::host_packages::{Missing, System};

const SOCKET_VARIABLE: &str = "OPTIMUS_CONTAINER_ENGINE";

/// Connects to the engine that the agent uses, or would use.
pub async fn open(agent: Option<&Agent>) -> Engine {
    let configured = match agent.and_then(|agent| agent.instance.running()) {
        Some(process) => process.variable(SOCKET_VARIABLE),
        None => std::env::var(SOCKET_VARIABLE).ok(),
    };
    Engine::open(
        configured
            .filter(|path| !path.is_empty())
            .map(PathBuf::from),
        HostEnv::new(),
    )
    .await
}

pub async fn check(agent: &Agent) -> Check {
    let engine = open(Some(agent)).await;
    let info = match engine.state() {
        EngineState::Up(connection) => Ok(EngineInfo::clone(&connection.facts)),
        EngineState::Down(reason) => Err(reason),
    };
    let verdict = match engine.socket() {
        Some(socket) => judge(&socket, info, is_root()),
        None => judge_absence(System::local().missing(Extra::Docker)),
    };
    verdict.of("engine")
}

fn judge_absence(missing: Option<Missing>) -> Verdict {
    let remedy = missing.map_or_else(String::new, |missing| {
        format!("; to use them, {}, and restart the agent", missing.remedy())
    });
    Verdict::skipped(format!(
        "no Docker or Podman socket, which only containers need{remedy}"
    ))
}

fn judge(socket: &Path, info: Result<EngineInfo, String>, is_root: bool) -> Verdict {
    match info {
        Ok(info) if info.unenforced.is_empty() => {
            match info.confinement().or(info.incomplete_pulls()) {
                Some(defect) => Verdict::warning(defect.effect, defect.remedy),
                None => Verdict::ok(format!("version {} at {}", info.version, socket.display())),
            }
        }
        Ok(info) => Verdict::warning(
            info.unenforced.join("; "),
            "containers will not start until these cgroup controllers are enabled; see `docker info` or `podman info`",
        ),
        Err(reason) if !is_root && reason.contains("Permission denied") => {
            Verdict::skipped(NEEDS_ROOT)
        }
        Err(reason) => Verdict::warning(
            format!("container workloads will not start: {reason}"),
            format!(
                "run `systemctl start docker` or `systemctl start podman.socket`, or set {SOCKET_VARIABLE} to the engine's socket"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    #[test]
    fn an_engine_is_optional_but_must_work_if_present() {
        let socket = Path::new("/run/docker.sock");
        let up = |unenforced| {
            Ok(EngineInfo {
                version: "28.0".into(),
                api: "1.48".into(),
                cgroupfs: false,
                root_dir: "/".into(),
                image_dir: "/".into(),
                unenforced,
                is_podman: false,
                uses_containerd_store: false,
            })
        };
        assert_eq!(
            judge(socket, up(vec![]), true),
            Verdict::ok("version 28.0 at /run/docker.sock")
        );
        assert_eq!(
            judge(socket, up(vec!["memory: unsupported".into()]), true).status,
            Status::Warning
        );
        for (root_dir, version, uses_containerd_store, status) in [
            (
                "/var/snap/docker/common/var-lib-docker",
                "28.0",
                false,
                Status::Warning,
            ),
            ("/", "29.1.1", true, Status::Warning),
            ("/", "29.10.0", true, Status::Ok),
        ] {
            let info = up(vec![]).map(|info| EngineInfo {
                root_dir: root_dir.into(),
                version: version.into(),
                uses_containerd_store,
                ..info
            });
            assert_eq!(judge(socket, info, true).status, status, "{version}");
        }
        assert_eq!(judge_absence(None).status, Status::Skipped);
        assert_eq!(
            judge(socket, Err("Connection refused".into()), false).status,
            Status::Warning
        );
        assert_eq!(
            judge(socket, Err("Permission denied (os error 13)".into()), false).status,
            Status::Skipped
        );
    }
}
