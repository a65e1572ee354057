//! Checks that the server and the agent run, and the state of their systemd units.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use super::report::{Check, NEEDS_ROOT, Verdict};
use super::roles::{Host, Instance};

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);
const PROPERTIES: &str =
    "--property=LoadState,ActiveState,SubState,UnitFileState,KillMode,NeedDaemonReload";
const AGENT_UNIT: &str = "optimus-agent";
const WORKLOADS_UNIT: &str = "optimus-workloads";

pub async fn check(host: &Host) -> Vec<Check> {
    let mut checks: Vec<Check> = host
        .instances()
        .map(|instance| judge_process(instance).about("process", instance.role))
        .collect();
    let roles: Vec<&str> = host
        .instances()
        .filter(|instance| instance.is_set_up && instance.is_default)
        .map(|found| found.role)
        .collect();
    if checks.is_empty() {
        checks.push(
            Verdict::skipped("this host has no server or agent, so only the context is checked")
                .of("process"),
        );
    } else if !Path::new("/run/systemd/system").exists() {
        checks.push(Verdict::skipped("this host does not run systemd").of("unit"));
    } else {
        let workloads = roles.contains(&"agent").then(|| WORKLOADS_UNIT.to_owned());
        for unit in roles
            .iter()
            .map(|role| format!("optimus-{role}"))
            .chain(workloads)
        {
            let verdict = show(&unit)
                .await
                .map_or_else(Verdict::skipped, |properties| {
                    judge_unit(&unit, &properties)
                });
            checks.push(verdict.about("unit", unit));
        }
    }
    checks
}

/// Returns the output of `systemctl show`.
async fn show(unit: &str) -> Result<String, String> {
    let mut command = tokio::process::Command::new("systemctl");
    command
        .args(["show", PROPERTIES, unit])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    match tokio::time::timeout(SYSTEMCTL_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(Ok(output)) => Err(format!(
            "systemctl failed: {}",
            String::from_utf8_lossy(&output.stderr)
                .trim()
                .replace('\n', "; ")
        )),
        Ok(Err(error)) => Err(format!("cannot run systemctl: {error}")),
        Err(_) => Err(format!(
            "systemctl did not respond within {}s",
            SYSTEMCTL_TIMEOUT.as_secs()
        )),
    }
}

fn judge_process(instance: &Instance) -> Verdict {
    let role = instance.role;
    let dir = instance.data_dir.display();
    match &instance.process {
        _ if !instance.is_set_up => {
            Verdict::skipped("not set up yet; checking whether this host can run it")
        }
        Ok(Some(process)) if process.is_outdated => Verdict::warning(
            format!(
                "pid {} runs a binary that has since been replaced",
                process.pid
            ),
            format!("finish the upgrade with `systemctl restart optimus-{role}`"),
        ),
        Ok(Some(process)) => {
            Verdict::ok(format!("running (pid {}) with data in {dir}", process.pid))
        }
        Ok(None) if instance.is_default => Verdict::failed(
            "not running",
            format!(
                "run `systemctl start optimus-{role}`, and read `journalctl -u optimus-{role}`"
            ),
        ),
        Ok(None) => Verdict::failed(
            "not running",
            format!("start `optimus {role} --data-dir {dir}`"),
        ),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Verdict::skipped(NEEDS_ROOT)
        }
        Err(error) => Verdict::skipped(format!("cannot find the process: {error}")),
    }
}

fn judge_unit(unit: &str, properties: &str) -> Verdict {
    let property = |name: &str| {
        properties
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
    };
    let state = format!("{} ({})", property("ActiveState"), property("SubState"));
    match property("LoadState") {
        "loaded" => {}
        "not-found" => return Verdict::skipped("not installed"),
        "masked" => return Verdict::failed("masked", format!("run `systemctl unmask {unit}`")),
        other => {
            return Verdict::failed(
                format!("cannot be loaded ({other})"),
                format!("correct the error in `systemctl status {unit}`"),
            );
        }
    }
    if unit == WORKLOADS_UNIT && property("ActiveState") == "inactive" {
        // The agent then keeps its workloads in top-level cgroups, as it does under a unit that was written by hand.
        Verdict::warning(
            "inactive, so workloads will not stop in order at shutdown",
            format!("use the packaged {AGENT_UNIT} unit"),
        )
    } else if property("ActiveState") != "active" {
        Verdict::failed(
            state,
            format!(
                "find the cause with `journalctl -u {unit}`, then run `systemctl start {unit}`"
            ),
        )
    } else if unit == AGENT_UNIT
        && property("KillMode") != "process"
        && property("KillMode") != "none"
    {
        let message = format!(
            "KillMode is {}, so restarting the agent may stop its workloads",
            property("KillMode")
        );
        Verdict::warning(
            message,
            format!("set KillMode=process with `systemctl edit {unit}`"),
        )
    } else if property("UnitFileState") == "disabled" && unit != WORKLOADS_UNIT {
        Verdict::warning(
            "active, but will not start at boot",
            format!("run `systemctl enable {unit}`"),
        )
    } else if property("NeedDaemonReload") == "yes" {
        Verdict::warning(
            "the unit file has changed since systemd read it",
            "run `systemctl daemon-reload`",
        )
    } else {
        Verdict::ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::super::process::Process;
    use super::super::report::Status;
    use super::*;

    #[test]
    fn units_must_be_active_enabled_and_current() {
        let healthy = "LoadState=loaded\nActiveState=active\nSubState=running\nUnitFileState=enabled\nKillMode=process\nNeedDaemonReload=no";
        assert_eq!(
            judge_unit(AGENT_UNIT, healthy),
            Verdict::ok("active (running)")
        );
        for (unit, from, to, status) in [
            (AGENT_UNIT, "=loaded", "=not-found", Status::Skipped),
            (AGENT_UNIT, "=loaded", "=masked", Status::Failed),
            (AGENT_UNIT, "=active", "=activating", Status::Failed),
            (AGENT_UNIT, "=enabled", "=disabled", Status::Warning),
            (AGENT_UNIT, "=process", "=control-group", Status::Warning),
            (AGENT_UNIT, "=no", "=yes", Status::Warning),
            ("optimus-server", "=process", "=control-group", Status::Ok),
            (WORKLOADS_UNIT, "=active", "=inactive", Status::Warning),
            (WORKLOADS_UNIT, "=active", "=failed", Status::Failed),
            (WORKLOADS_UNIT, "=enabled", "=disabled", Status::Ok),
        ] {
            assert_eq!(
                judge_unit(unit, &healthy.replace(from, to)).status,
                status,
                "{unit} {to}"
            );
        }
    }

    #[test]
    fn a_role_that_is_set_up_must_run_the_installed_binary() {
        let status = |is_set_up, process| {
            judge_process(&Instance {
                role: "agent",
                data_dir: "/data".into(),
                is_set_up,
                is_default: true,
                process: Ok(process),
            })
            .status
        };
        assert_eq!(status(false, None), Status::Skipped);
        assert_eq!(status(true, None), Status::Failed);
        assert_eq!(status(true, Some(Process::default())), Status::Ok);
        assert_eq!(
            status(
                true,
                Some(Process {
                    is_outdated: true,
                    ..Process::default()
                })
            ),
            Status::Warning
        );
    }
}
