//! Rules for a replica that runs out of memory, CPU, disk space, processes or file descriptors.

use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::Confidence::{High, Medium};
use optimus_common::model::diagnosis::EvidenceSource::{Metrics, Node, Status};
use optimus_common::model::diagnosis::{Cause, NODE_TOO_SMALL, Remedy};
use optimus_common::reason::HostMemory;
use optimus_common::spec::Kind;
use optimus_common::text::counted;
use optimus_common::{Bytes, Millicores, Reason, Span};
use optimus_core::healing::headroom::raised_memory_limit;

use super::environment::cordon;
use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::logs::LogError;
use crate::diagnosis::proof::Proof;
use crate::diagnosis::symptoms::{
    MEMORY_HIGH_PERCENT, PIDS_HIGH_PERCENT, RECENT, THROTTLED_PERCENT,
};

/// The number of parts of a run whose lowest memory usage is compared.
const LEAK_PARTS: usize = 7;
/// Shorter growth is an allocation that does not fit, not a leak.
const LEAK_SPAN_MIN: Span = Span::secs(20);
/// Growth far below the limit is a warm-up, unless it has lasted this long.
const WARM_UP_MAX: Span = Span::secs(1800);
/// Growth that takes longer to reach the limit is not reported.
const LEAK_HORIZON: Span = Span::secs(86_400);
/// Seconds of metrics needed before a replica that works counts as throttled. Many programs start with a burst.
const THROTTLED_SAMPLES_MIN: usize = 20;
/// A working replica with fewer open files has not reached any usual limit.
const FILES_LIMIT_MIN: u64 = 60;
const PIDS_LIMIT_MAX: u32 = 4_194_304;

/// Returns the first and last floor of a series whose floor rises in every part. Comparing floors excludes the sawtooth
/// of a garbage collector, a cache that has filled, and a single step. The first part, with the start, is ignored.
fn steady_growth(samples: &[u64]) -> Option<(u64, u64)> {
    let parts = samples
        .rchunks_exact((samples.len() / LEAK_PARTS).max(2))
        .take(LEAK_PARTS - 1);
    let floors: Vec<u64> = parts
        .filter_map(|part| part.iter().min().copied())
        .collect();
    let last = *floors.first()?;
    let first = *floors.get(LEAK_PARTS - 2)?;
    let step_min = (last.checked_sub(first)? / (3 * floors.len() as u64)).max(1);
    floors
        .windows(2)
        .all(|pair| pair[0] >= pair[1] + step_min)
        .then_some((first, last))
}

/// A node that refuses to lower a memory limit below current usage is healthy.
pub(super) fn limit_below_usage(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let Reason::LimitNotEnforceable { why, .. } = replica.failure.as_ref()? else {
        return None;
    };
    let (_, used) = why.strip_suffix(" bytes are in use")?.rsplit_once(' ')?;
    let used = Bytes(used.parse().ok()?).human();
    Some(Proof::new(
        Cause::OutOfMemory,
        High,
        format!("the new memory limit was refused because the replica already uses {used}"),
        "choose a memory limit above the current usage, which `optimus top` shows",
    ))
}

pub(super) fn memory_leak(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let was_killed =
        matches!(replica.failure, Some(Reason::OutOfMemory { oom, .. }) if !oom.by_host);
    // A job may accumulate its input, and ends before that matters.
    if replica.spec.kind == Kind::Job || (replica.failure.is_some() && !was_killed) {
        return None;
    }
    let samples = &replica.memory.0;
    let step = replica.memory.1;
    let (first, last) = steady_growth(samples)?;
    let limit = replica.spec.resources.memory_limit;
    let current = *samples.last()?;
    let observed = Span(step.0 * samples.len() as u64);
    let grew_for =
        Span(step.0 * (samples.len() / LEAK_PARTS).max(2) as u64 * (LEAK_PARTS as u64 - 2));
    let left = Span(
        (limit.0.saturating_sub(current) as f64 / (last - first) as f64 * grew_for.0 as f64) as u64,
    );
    let is_high = current >= limit.0 / 100 * MEMORY_HIGH_PERCENT;
    // After a kill far below the limit, the cause is the sudden allocation and not the growth before it.
    let is_threat = if was_killed {
        is_high
    } else {
        (is_high || observed >= WARM_UP_MAX) && left < LEAK_HORIZON
    };
    if observed < LEAK_SPAN_MIN || last - first < limit.0 / 20 || !is_threat {
        return None;
    }
    let name = replica.alloc.name();
    let key = &case.workload.key;
    let growth = format!(
        "the memory of {name} grew steadily from {} to {} in {grew_for}",
        Bytes(first).human(),
        Bytes(last).human()
    );
    let fix = "find the leak with a heap profiler; a higher limit only delays the kill";
    let proof = if was_killed {
        Proof::new(
            Cause::MemoryLeak,
            High,
            format!(
                "memory grows steadily until the replica is killed at {}",
                limit.human()
            ),
            fix,
        )
    } else {
        let left = Span::secs(left.0 / 1000);
        let summary = format!(
            "memory grows steadily and will reach the limit of {} in about {left}",
            limit.human()
        );
        Proof::new(
            Cause::MemoryLeak,
            Medium,
            summary,
            format!("{fix}; `optimus restart {key}` frees the memory for now"),
        )
        .remedy(Some(Remedy::Restart))
    };
    Some(proof.evidence(Metrics, growth))
}

pub(super) fn out_of_memory(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let limit = replica.spec.resources.memory_limit;
    let raise = |summary: String| {
        let Some(raised) = raised_memory_limit(case.state, &case.workload.key, limit) else {
            let fix = "reduce the program's memory use or move it to a larger node, because this one has no more memory";
            return Proof::new(Cause::OutOfMemory, High, summary, fix).subcause(NODE_TOO_SMALL);
        };
        let fix = format!(
            "raise the memory limit: `optimus scale {} --memory {}..{raised}`",
            case.workload.key, replica.spec.resources.memory_request
        );
        Proof::new(Cause::OutOfMemory, High, summary, fix)
            .remedy(Some(Remedy::RaiseMemory { limit: raised }))
    };
    if let Some(Reason::OutOfMemory { oom, .. }) = &replica.failure {
        if oom.by_host {
            return Some(full_host(replica, "the replica"));
        }
        if oom.peak.0 < oom.limit.0 / 10 * 8 && replica.has_condition("memory_pressure") {
            return None; // The host ran out of memory, so a higher limit would make it worse.
        }
        let proof = raise(format!(
            "the kernel killed the replica at its memory limit of {}",
            oom.limit.human()
        ));
        return Some(if oom.limit < limit {
            proof.remedy(None)
        } else {
            proof
        });
    }
    let kills = replica.usage.samples(Metric::OomKills);
    let is_recent =
        kills.first() < kills.last() || replica.run.end.since(replica.run.start) < RECENT;
    let has_lost_children = (replica.status())
        .is_some_and(|status| status.child_oom_kills.is_some() && status.full_host.is_some());
    if has_lost_children && is_recent {
        return Some(full_host(replica, "child processes"));
    }
    // Kills at an earlier, lower limit do not count.
    let reached_limit = replica
        .usage
        .samples(Metric::MemoryPeak)
        .last()
        .is_some_and(|peak| *peak >= limit.0 / 10 * 9);
    if let Some(count) = replica
        .status()
        .and_then(|status| status.child_oom_kills)
        .filter(|n| *n > 0 && is_recent && reached_limit)
    {
        let proof = raise(format!(
            "the kernel kills child processes at the memory limit of {}",
            limit.human()
        ));
        return Some(proof.evidence(
            Status,
            format!(
                "out-of-memory kills in {} since it started: {count}",
                replica.alloc.name()
            ),
        ));
    }
    let logged = case
        .log_error(replica, &[LogError::HeapExhausted])
        .filter(|_| case.is_failing(replica))?;
    let fix = "raise the runtime's own limit (-Xmx, --max-old-space-size, memory_limit), and `memory` with it";
    Some(
        Proof::new(
            Cause::OutOfMemory,
            Medium,
            "the program's runtime ran out of memory",
            fix,
        )
        .logged(Some(logged)),
    )
}

fn full_host(replica: &Replica<'_>, victim: &str) -> Proof {
    let node = &replica.node.facts.name;
    let summary = format!(
        "node {node} ran out of memory, and the kernel killed {victim} below the memory limit"
    );
    let proof = Proof::new(Cause::OutOfMemory, High, summary, HostMemory::FIX)
        .subcause("node_out_of_memory");
    match replica
        .status()
        .and_then(|status| status.full_host.as_ref())
    {
        Some(host) => proof.evidence(Node, host.to_string()),
        None => proof,
    }
}

pub(super) fn disk_full(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let logged = case.log_error(replica, &[LogError::NoSpace]);
    let node = &replica.node.facts.name;
    let cannot_write = match &replica.failure {
        Some(Reason::VolumeFull { volume, .. }) => {
            let fix = "delete data from the volume, or raise its size in `volumes`";
            return Some(
                Proof::new(
                    Cause::DiskFull,
                    High,
                    format!("volume {volume} is full or nearly full"),
                    fix,
                )
                .logged(logged),
            );
        }
        Some(Reason::DiskNearlyFull { .. }) => {
            let fix = "delete temporary files sooner, or raise `disk`";
            return Some(
                Proof::new(
                    Cause::DiskFull,
                    High,
                    "the replica's temporary files fill its disk limit",
                    fix,
                )
                .logged(logged),
            );
        }
        Some(Reason::LogDiskFull { .. }) => true,
        Some(Reason::StartFailed { error, .. }) => error.to_lowercase().contains("no space left"),
        _ => false,
    };
    // A full disk alone proves nothing about a workload that does not write to it, and neither does a log line alone.
    let is_confirmed = case.is_failing(replica) || replica.has_condition("disk_full");
    if !cannot_write && (logged.is_none() || !is_confirmed) {
        return None;
    }
    let proof = if cannot_write || replica.has_condition("disk_full") {
        let fix = format!(
            "free disk space on {node}, or move its replicas: `optimus nodes drain {node}`"
        );
        Proof::new(
            Cause::DiskFull,
            High,
            format!("the disk of node {node} is full"),
            fix,
        )
        .evidence(
            Node,
            format!("the agent of {node} reports that there is no space left"),
        )
        .remedy(cordon(replica))
    } else {
        let fix = "check the free space and inodes of the volumes and directories that the program writes to";
        Proof::new(
            Cause::DiskFull,
            Medium,
            "a file system that the program writes to is full",
            fix,
        )
    };
    Some(proof.logged(logged))
}

pub(super) fn pids_exhausted(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let limit = replica.spec.resources.pids;
    let used = replica
        .usage
        .samples(Metric::Pids)
        .last()
        .filter(|used| **used * 100 >= u64::from(limit) * PIDS_HIGH_PERCENT);
    let logged = case.log_error(replica, &[LogError::CannotSpawn, LogError::TryAgain])?;
    let was_forking = replica.lines().take(4).any(|line| line.contains("fork"));
    let is_plausible =
        case.is_failing(replica) && (logged.0 == LogError::CannotSpawn || was_forking);
    if used.is_none() && !is_plausible {
        return None;
    }
    let raised = limit.saturating_mul(2).min(PIDS_LIMIT_MAX);
    let summary =
        format!("the replica cannot start more processes or threads; its limit is {limit}");
    let fix = format!("set `pids = {raised}`, or bound the number of workers and threads");
    let proof = Proof::new(
        Cause::PidsExhausted,
        if used.is_some() { High } else { Medium },
        summary,
        fix,
    );
    let proof = proof
        .logged(Some(logged))
        .remedy(Some(Remedy::RaisePids { pids: raised }));
    Some(match used {
        Some(used) => proof.evidence(
            Metrics,
            format!("{} has {used} processes and threads", replica.alloc.name()),
        ),
        None => proof,
    })
}

/// Needs the logs, because the limit is per process and a program may change it. A high count alone proves nothing.
pub(super) fn files_exhausted(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let logged = case.log_error(replica, &[LogError::TooManyFiles])?;
    let open = replica.usage.samples(Metric::Fds).iter().max();
    if !case.is_failing(replica) && open.is_none_or(|open| *open < FILES_LIMIT_MIN) {
        return None;
    }
    let fix =
        "close files and connections after use, or raise the limit with `ulimit -n` in the command";
    let proof = Proof::new(
        Cause::FileDescriptorsExhausted,
        Medium,
        "the program has reached its limit of open files",
        fix,
    );
    let has_exited = matches!(replica.failure, Some(Reason::Exited { .. }));
    let proof = proof
        .logged(Some(logged))
        .remedy((!has_exited).then_some(Remedy::Restart));
    Some(match open {
        Some(open) => proof.evidence(
            Metrics,
            format!("{} had up to {open} open files", replica.alloc.name()),
        ),
        None => proof,
    })
}

pub(super) fn cpu_throttling(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    // Throttling slows a program down but does not crash it, and a job is meant to use all of its CPU.
    let is_affected = match &replica.failure {
        None => {
            replica.spec.kind != Kind::Job
                && replica.usage.samples(Metric::CpuThrottled).len() >= THROTTLED_SAMPLES_MIN
        }
        Some(failure) => matches!(
            failure,
            Reason::NotReady { .. } | Reason::LivenessFailed { .. } | Reason::TimedOut { .. }
        ),
    };
    let limit = replica.spec.resources.cpu;
    let used = replica.usage.typical(Metric::Cpu)?;
    let percent = (replica.usage.typical(Metric::CpuThrottled)? / 10).min(100);
    // Usage far below the limit means that the samples are from before the limit was raised.
    if !is_affected || percent < THROTTLED_PERCENT || !replica.is_at_cpu_limit() {
        return None;
    }
    let raised = Millicores(limit.0.saturating_mul(2));
    let fix = format!(
        "raise the CPU limit: `optimus scale {} --cpu {}`",
        case.workload.key,
        optimus_common::CpuRange::new(replica.spec.resources.cpu_request, raised)
    );
    let usage = format!(
        "{} is throttled {percent}% of the time and uses {used} of {} millicores",
        replica.alloc.name(),
        limit.0
    );
    // Only completed requests show that the CPU time is spent on useful work.
    let (confidence, caveat) = if case.traffic.is_served && !case.is_failing(replica) {
        (High, "")
    } else {
        (Medium, ", unless it is in an endless loop")
    };
    let proof = Proof::new(
        Cause::CpuThrottling,
        confidence,
        format!(
            "the replica needs more CPU than its limit of {}{caveat}",
            counted(limit, "core")
        ),
        fix,
    );
    Some(
        proof
            .evidence(Metrics, usage)
            .remedy(Some(Remedy::RaiseCpu { cpu: raised })),
    )
}
