//! Verifies and completes the limits in the cgroup that the engine created for a container.

use optimus_common::Millicores;
use optimus_common::reason::Reason;
use optimus_common::spec::Resources;

use super::run_blocking;
use crate::isolation::{ControlGroup, Detected, Limits, Version, cgroup_of, detect, weights};
use crate::systemd::{CALL_TIMEOUT, systemctl};

/// systemd rounds a CPU quota up to a whole percent.
const MILLICORES_PER_PERCENT: u32 = 10;

/// Returns `None` if the container has exited, or if its processes are not visible to the agent.
pub(super) fn find(id: &str, pid: u32) -> Option<ControlGroup> {
    cgroup_of(pid).filter(|group| !id.is_empty() && group.path().contains(id))
}

/// Fails if the kernel lets the container exceed one of its limits.
pub(super) async fn verify(id: &str, pid: u32, wanted: Resources) -> Result<(), Reason> {
    let id = id.to_owned();
    let check = move || {
        let what = missing_limit(&find(&id, pid)?.effective_limits(), &wanted)?;
        // The limits also disappear when the container exits.
        let group = find(&id, pid)?;
        Some(Reason::LimitNotEnforceable {
            what: what.to_owned(),
            why: format!(
                "the container engine did not set this limit in cgroup {}",
                group.path()
            ),
        })
    };
    run_blocking(move || Ok(check()))
        .await
        .ok()
        .flatten()
        .map_or(Ok(()), Err)
}

fn missing_limit(found: &Limits, wanted: &Resources) -> Option<&'static str> {
    let cpu_max = wanted.cpu.0.next_multiple_of(MILLICORES_PER_PERCENT);
    // The engine is asked for no quota if the limit is `max`.
    let needs_quota = wanted.cpu != Millicores::MAX;
    [
        (
            "cpu",
            needs_quota && found.cpu_millicores.is_none_or(|cpu| cpu > cpu_max),
        ),
        (
            "memory",
            found
                .memory_limit
                .is_none_or(|memory| memory > wanted.memory_limit.0),
        ),
        ("pids", found.pids.is_none_or(|pids| pids > wanted.pids)),
    ]
    .into_iter()
    .find_map(|(name, is_missing)| is_missing.then_some(name))
}

/// Sets the limits of the container's systemd scope, if it has one on cgroup v2.
///
/// Runtimes convert CPU shares to a weight in different ways, not all of them proportional. crun also runs the container
/// in a child of the scope, whose own limits would cap a resize. systemd undoes direct writes when it reloads.
pub(super) async fn update_scope(id: &str, pid: u32, wanted: Resources) -> std::io::Result<()> {
    let id = id.to_owned();
    let scope = run_blocking(move || {
        let is_v2 =
            matches!(detect(), Detected::Usable(hierarchy) if hierarchy.version == Version::V2);
        Ok(find(&id, pid)
            .filter(|_| is_v2)
            .and_then(|group| system_scope(group.path(), &id).map(str::to_owned)))
    });
    let Some(scope) = scope.await? else {
        return Ok(());
    };
    let weight = format!(
        "CPUWeight={}",
        weights::of_request(Version::V2, wanted.reserved_cpu().0)
    );
    let quota = match wanted.cpu {
        Millicores::MAX => "CPUQuota=".to_owned(),
        cpu => format!("CPUQuota={}%", cpu.0.div_ceil(MILLICORES_PER_PERCENT)),
    };
    let memory = format!("MemoryMax={}", wanted.memory_limit.0);
    let tasks = format!("TasksMax={}", wanted.pids);
    systemctl(
        &[
            "set-property",
            "--runtime",
            &scope,
            &weight,
            &quota,
            &memory,
            &tasks,
        ],
        CALL_TIMEOUT,
    )
    .await?;
    Ok(())
}

/// Returns the container's scope in a cgroup path, if it is a unit of the system's service manager.
fn system_scope<'p>(path: &'p str, id: &str) -> Option<&'p str> {
    path.split('/')
        .find(|name| !name.ends_with(".slice"))
        .filter(|unit| unit.ends_with(&format!("-{id}.scope")))
}

#[cfg(test)]
mod tests {
    use optimus_common::Bytes;

    use super::*;

    #[test]
    fn absent_and_looser_limits_are_reported() {
        let wanted = Resources {
            cpu: Millicores(125),
            cpu_request: None,
            memory_request: Bytes(0),
            memory_limit: Bytes(5000),
            pids: 64,
            io: Default::default(),
        };
        for (cpu_millicores, memory, pids, expected) in [
            (Some(130), 4096, 64, None),
            (None, 4096, 64, Some("cpu")),
            (Some(1000), 4096, 64, Some("cpu")),
            (Some(125), u64::MAX, 64, Some("memory")),
            (Some(125), 4096, 2048, Some("pids")),
        ] {
            let found = Limits {
                cpu_millicores,
                memory_limit: Some(memory),
                pids: Some(pids),
                ..Limits::default()
            };
            assert_eq!(missing_limit(&found, &wanted), expected);
            let unlimited = Resources {
                cpu: Millicores::MAX,
                ..wanted
            };
            let others = expected.filter(|limit| *limit != "cpu");
            assert_eq!(missing_limit(&found, &unlimited), others);
        }
    }

    #[test]
    fn only_the_containers_own_scope_is_changed() {
        for (path, scope) in [
            (
                "a.slice/a-b.slice/libpod-f0.scope/container",
                Some("libpod-f0.scope"),
            ),
            ("system.slice/docker-f0.scope", Some("docker-f0.scope")),
            ("system.slice/docker-aa.scope/docker/f0", None),
            ("user.slice/user@1000.service/libpod-f0.scope", None),
        ] {
            assert_eq!(system_scope(path, "f0"), scope);
        }
    }
}
