//! Queries and commands for the systemd instance that runs the agent.
//!
//! `OPTIMUS_WORKLOADS_UNIT` names the unit of the replicas. The kernel caps `memory.low` at each ancestor's value, and systemd
//! rewrites those at a reload, so the agent sets the sum of the reservations with `systemctl set-property --runtime`. A fixed
//! `MemoryLow=infinity` would protect all memory of the workloads at the expense of the host's services.
//!
//! SIGTERM does not say why a unit is stopping, so the agent reads systemd's job list. It stops the replicas only if
//! `shutdown.target` is starting or the workloads unit is stopping. An `ExecStop=` command would lack the specs, the WAL socket
//! and the connection to the servers.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use optimus_runner::WORKLOADS_UNIT_ENV;
use tokio::process::Command;

/// Environment variable with the socket for readiness notifications. No child process may inherit it.
pub const NOTIFY_SOCKET_ENV: &str = "NOTIFY_SOCKET";
/// Timeout of a `systemctl` call that waits for no job.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the name of the delegated unit in which workloads run, if the agent's unit names one.
pub fn workloads_unit() -> Option<String> {
    std::env::var(WORKLOADS_UNIT_ENV)
        .ok()
        .filter(|unit| !unit.is_empty())
}

/// Returns the environment that lets a runner or the proxy move itself into the workloads unit.
pub(crate) fn supervisor_env() -> Option<(&'static str, String)> {
    workloads_unit().map(|unit| (WORKLOADS_UNIT_ENV, unit))
}

/// Runs `systemctl` and returns its trimmed output.
pub async fn systemctl(args: &[&str], timeout: Duration) -> io::Result<String> {
    let mut command = Command::new("systemctl");
    command
        .arg("--no-ask-password")
        .args(args)
        .env_remove(NOTIFY_SOCKET_ENV)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let cause = match tokio::time::timeout(timeout, command.output()).await {
        Ok(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {}s", timeout.as_secs()),
    };
    Err(io::Error::other(format!(
        "`systemctl {}` failed: {cause}",
        args.join(" ")
    )))
}

/// Whether systemd is about to stop the workloads too, because the host is shutting down or their unit is stopping.
/// False if systemd did not start the agent or does not answer.
pub async fn workloads_are_stopping() -> bool {
    if std::env::var_os("INVOCATION_ID").is_none() {
        return false;
    }
    match systemctl(&["list-jobs", "--no-legend", "--full"], CALL_TIMEOUT).await {
        Ok(jobs) => jobs_stop_workloads(&jobs, workloads_unit().as_deref()),
        Err(error) => {
            tracing::warn!(%error, "cannot determine whether the host is shutting down; leaving the replicas running");
            false
        }
    }
}

/// Searches the `ID UNIT TYPE STATE` lines of `systemctl list-jobs`.
fn jobs_stop_workloads(jobs: &str, workloads_unit: Option<&str>) -> bool {
    jobs.lines().any(|line| {
        let mut fields = line.split_whitespace().skip(1);
        match (fields.next(), fields.next()) {
            (Some("shutdown.target"), Some("start")) => true,
            (Some(unit), Some("stop" | "restart")) => Some(unit) == workloads_unit,
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shutdown_or_a_job_of_the_workloads_unit_stops_workloads() {
        let unit = Some("optimus-workloads.service");
        assert!(jobs_stop_workloads(
            "  7 reboot.target start waiting\n 12 shutdown.target start waiting",
            None
        ));
        assert!(jobs_stop_workloads(
            "3 optimus-workloads.service stop waiting",
            unit
        ));
        assert!(jobs_stop_workloads(
            "3 optimus-workloads.service restart waiting",
            unit
        ));
        assert!(!jobs_stop_workloads(
            "3 optimus-workloads.service stop waiting",
            None
        ));
        assert!(!jobs_stop_workloads(
            "4 optimus-agent.service restart running\n5 optimus-workloads.service start waiting",
            unit
        ));
        assert!(!jobs_stop_workloads("No jobs running.\n", unit));
    }
}
