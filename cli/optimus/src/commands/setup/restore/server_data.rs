//! Shows what a bucket has, and writes it as the data directory of this host's server.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_api_types::v1::{BucketCoverage, BucketVolume};
use optimus_bucket::{BucketError, Found};
use optimus_cli::commands::backup::format_size;
use optimus_cli::commands::backup::setup::{read_credentials, read_recovery_key};
use optimus_cli::commands::setup_args::Args;
use optimus_cli::ui::change_report::warn;
use optimus_cli::ui::confirm::confirm_required;
use optimus_cli::ui::error::{Exit, Failure, escape_control};
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::output::{Terminal, pluralize};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_control_plane::artifacts::files::RESERVED_SPACE;
use optimus_host::env::HostEnv;
use optimus_host::files;

use crate::commands::setup::plan::{Host, Service};

/// The file in the server's data directory that tells a repeated restore from one onto another cluster.
const MARKER: &str = "restored-from";

struct Restore {
    to: String,
    is_test: bool,
    is_confirmed: bool,
    server_dir: PathBuf,
    agent_dir: PathBuf,
    /// The address at which other hosts reach the server.
    address: String,
    terminal: Terminal,
}

/// Does nothing if an earlier run with the same bucket has written the directory.
pub async fn write_server_data(
    to: &str,
    args: &Args,
    host: &Host,
    services: &[Service],
    terminal: Terminal,
) -> Result<(), Failure> {
    let planned = services
        .first()
        .and_then(|server| server.drop_in.get("advertise"));
    let address = planned
        .or(host.server.get("advertise"))
        .and_then(toml::Value::as_str);
    let restore = Restore {
        to: to.to_owned(),
        is_test: args.test,
        is_confirmed: args.yes,
        server_dir: host.server.data_dir.clone(),
        agent_dir: host.agent.data_dir.clone(),
        address: address.unwrap_or_default().to_owned(),
        terminal,
    };
    if host.server.membership.is_some() || host.agent.membership.is_some() || address.is_none() {
        let marker = fs::read_to_string(restore.server_dir.join(MARKER)).ok();
        return match marker.filter(|_| host.server.membership.is_some()) {
            Some(marker) if marker == restore.marker() => Ok(()),
            found => Err(Failure::new(Exit::Conflict, restore.headline())
                .because(match found {
                    Some(marker) => format!("this host has the cluster from `--restore {}`", marker.trim()),
                    None => "this host already belongs to a cluster".to_owned(),
                })
                .hint("use a new host, or delete this one's workloads and data with `optimus teardown --purge`")),
        };
    }
    let written = tokio::task::spawn_blocking(move || restore.run()).await;
    written.map_err(|error| Failure::new(Exit::Failed, error.to_string()))?
}

impl Restore {
    fn marker(&self) -> String {
        let flag = if self.is_test { " --test" } else { "" };
        format!("{}{flag}\n", BackupDestination::short(&self.to))
    }

    fn headline(&self) -> String {
        format!("cannot restore from {}", BackupDestination::short(&self.to))
    }

    fn failure(&self, error: BucketError) -> Failure {
        let exit = match error {
            BucketError::Empty(_) => Exit::NotFound,
            _ => Exit::Failed,
        };
        let mut failure = Failure::new(exit, self.headline()).because(error.describe());
        failure.hint = error.hint().map(Into::into);
        failure
    }

    fn run(&self) -> Result<(), Failure> {
        let terminal = &self.terminal;
        let env = HostEnv::new();
        let credentials = read_credentials(&self.to, terminal)?;
        let key = read_recovery_key(terminal)?;
        let found = Found::read(&self.to, &credentials, key.reveal(), self.is_test, &env);
        let found = found.map_err(|error| self.failure(error))?;
        let volumes = found.volumes();
        self.show(&found, &volumes);
        self.check_space(&found, &volumes)?;
        if !self.is_test {
            let warning = format!(
                "This host will take over the bucket and start all workloads. The old hosts must be off: {}.",
                found.nodes.join(", ")
            );
            confirm_required(terminal, self.is_confirmed, &warning)?;
        }
        let missing = found.download_artifacts(&self.server_dir);
        if !missing.map_err(|error| self.failure(error))?.is_empty() {
            if self.is_test {
                return Err(Failure::new(Exit::Failed, self.headline())
                    .because("the code of some releases is missing or corrupt")
                    .hint("`optimus status` on the original cluster names the workloads that need a deploy"));
            }
            warn(
                terminal,
                "the bucket lacks the code of some releases; `optimus status` will name the workloads to deploy again",
            );
        }
        let path = self.server_dir.join(MARKER);
        let marked = files::write_private(&path, self.marker().as_bytes());
        marked
            .map_err(|source| BucketError::Disk { path, source })
            .and_then(|()| found.write_state(&self.server_dir, &self.address, &env))
            .map_err(|error| self.failure(error))
    }

    fn show(&self, found: &Found, volumes: &[BucketVolume]) {
        let terminal = &self.terminal;
        for error in &found.skipped {
            warn(terminal, &format!("a newer state cannot be used: {error}"));
        }
        let counts = found
            .counts()
            .map(|(count, noun)| pluralize(count as u64, noun, &format!("{noun}s")));
        terminal.note(&format!(
            "Found the cluster as of {}: {}",
            local_time(found.saved_at()),
            counts.join(", ")
        ));
        let width = volumes.iter().map(|volume| volume.address().len()).max();
        for volume in volumes {
            let data = match (&volume.backup, volume.coverage) {
                (Some(backup), _) => format!(
                    "{}, backup of {}{}",
                    format_size(backup.bytes),
                    local_time(backup.at),
                    if backup.continuous {
                        " and its WAL"
                    } else {
                        ""
                    }
                ),
                (None, BucketCoverage::Exempt) => "not backed up; it will start empty".to_owned(),
                (None, _) => "no known backup".to_owned(),
            };
            let width = width.unwrap_or(0);
            terminal.note(&format!("  {:<width$}  {data}", volume.address()));
        }
        for workload in found.workloads_with_local_data() {
            let workload = escape_control(&workload);
            warn(
                terminal,
                &format!("the host paths and engine volumes of {workload} will not be restored"),
            );
        }
    }

    /// Fails early if the known sizes alone exceed a disk. The WAL and the unpacked code need more.
    fn check_space(&self, found: &Found, volumes: &[BucketVolume]) -> Result<(), Failure> {
        let backups = volumes.iter().filter_map(|volume| volume.backup.as_ref());
        let for_agent = backups.map(|backup| backup.bytes).sum::<u64>() + found.artifact_bytes();
        let for_server = found.artifact_bytes() + RESERVED_SPACE;
        let (server, agent) = (disk_of(&self.server_dir)?, disk_of(&self.agent_dir)?);
        let needs = match server.device == agent.device {
            true => vec![(&self.server_dir, server, for_server + for_agent)],
            false => vec![
                (&self.server_dir, server, for_server),
                (&self.agent_dir, agent, for_agent),
            ],
        };
        match needs
            .into_iter()
            .find(|(_, disk, needed)| disk.free < *needed)
        {
            None => Ok(()),
            Some((dir, disk, needed)) => Err(Failure::new(Exit::Failed, self.headline())
                .because(format!(
                    "not enough disk space: the restore needs at least {} in {}, but {} is free",
                    format_size(needed),
                    dir.display(),
                    format_size(disk.free)
                ))
                .hint("free some space or use a larger disk, then run this command again")),
        }
    }
}

struct Disk {
    device: u64,
    free: u64,
}

/// Returns the file system on which `dir` is, or would be created.
fn disk_of(dir: &Path) -> std::io::Result<Disk> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
    let stats = rustix::fs::statvfs(existing)?;
    Ok(Disk {
        device: fs::metadata(existing)?.dev(),
        free: stats.f_bavail.saturating_mul(stats.f_frsize),
    })
}
