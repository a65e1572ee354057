//! Warnings about backup policies that are valid, but will not protect the data as intended.

use super::ContinuousDatabase;
use crate::spec::{CronSchedule, WorkloadSpec};
use crate::{Name, Span, Timestamp};

/// A schedule's intervals are measured over this many backups after a fixed time, so that parsing needs no clock.
const SAMPLED_BACKUPS: usize = 32;
const SAMPLED_FROM: Timestamp = Timestamp(1_778_000_000_000);

/// Images whose stock configuration does not archive the WAL.
const POSTGRES_IMAGES: [&str; 5] = [
    "postgres",
    "postgresql",
    "postgis",
    "pgvector",
    "timescaledb",
];

/// Warns if the workload starts PostgreSQL without the settings that `continuous` needs. A script or a custom image may
/// set them where the project file does not show it; the agent then checks the running server.
pub(in crate::spec) fn archiving_off(name: &Name, spec: &WorkloadSpec) -> Option<String> {
    let policy = spec.backup.as_ref()?;
    if policy.continuous != Some(ContinuousDatabase::Postgres) || spec.database.is_some() {
        return None;
    }
    let container = spec.container();
    let argv = spec.run.argv();
    let is_postgres = match container {
        Some(container) => POSTGRES_IMAGES.contains(&base_name(&container.image)),
        None => argv
            .first()
            .is_some_and(|program| base_name(program) == "postgres"),
    };
    let entrypoint = container.and_then(|container| container.entrypoint.as_ref());
    let has_files = !spec.runtime.files.is_empty()
        || container.is_some_and(|container| container.uploads().next().is_some());
    let settings = argv
        .iter()
        .chain(spec.env.values())
        .map(|text| text.to_ascii_lowercase().replace('-', "_"))
        .collect::<Vec<_>>()
        .join(" ");
    if !is_postgres || entrypoint.is_some() || has_files || settings.contains("config_file") {
        return None;
    }
    let missing = if !settings.contains("archive_mode") || settings.contains("archive_mode=off") {
        "turn `archive_mode` on"
    } else if !settings.contains("archive_command") && !settings.contains("archive_library") {
        "set `archive_command`"
    } else {
        return None;
    };
    Some(format!(
        "{name}: `backup.continuous` needs PostgreSQL to archive its WAL, but `run` does not {missing}. Unless postgresql.conf \
         does, a point-in-time restore will lose changes; see the point-in-time recovery guide, or use [database.{name}]"
    ))
}

/// Warns if the schedule is too slow for the RPO, or the jitter is too long for the schedule.
pub(in crate::spec) fn schedule_mismatch(name: &Name, spec: &WorkloadSpec) -> Option<String> {
    let policy = spec.backup.as_ref()?;
    let schedule = policy.schedule.as_ref()?;
    let cron = CronSchedule::parse(schedule).ok()?;
    let times: Vec<Timestamp> =
        std::iter::successors(cron.after(SAMPLED_FROM), |last| cron.after(last.at))
            .map(|occurrence| occurrence.at)
            .take(SAMPLED_BACKUPS)
            .collect();
    let intervals = || times.windows(2).map(|pair| pair[1].since(pair[0]));
    let longest: Span = intervals().max()?;
    let shortest: Span = intervals().min()?;
    if let Some(rpo) = policy
        .rpo
        .filter(|rpo| policy.continuous.is_none() && *rpo < longest)
    {
        return Some(format!(
            "{name}: the backup schedule \"{}\" leaves up to {longest} between backups, and cannot meet `backup.rpo` of {rpo}; \
             set a more frequent `backup.schedule`",
            schedule.cron
        ));
    }
    (schedule.jitter >= shortest).then(|| {
        format!(
            "{name}: `backup.jitter` of {} would skip backups that are {shortest} apart, so at most half of that interval is used",
            schedule.jitter
        )
    })
}

/// Returns the name of an image or a program, without its path, tag and digest.
fn base_name(path: &str) -> &str {
    let name = path.rsplit('/').next().unwrap_or(path);
    name.split([':', '@']).next().unwrap_or(name)
}
