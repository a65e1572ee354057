//! Node conditions: low disk space, memory pressure, a clock jump, an unavailable container engine, or a pending reboot.
//!
//! Everything except [`sample`] is pure. Conditions have hysteresis, and their text stays constant while they are
//! raised, because each change makes the node open a new session.

use std::path::Path;
use std::time::Duration;

use optimus_common::protocol::NodeCondition;
use optimus_common::{Bytes, Timestamp};
use procfs::Current;

/// Interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Free disk space, in thousandths: the condition is raised below the first value and cleared at the second.
const DISK_FREE: (u64, u64) = (50, 70);
/// A disk that is low on space counts as full below the first value, and until the second is free. A large disk is still
/// usable with less than 5% free.
const DISK_FULL: (Bytes, Bytes) = (Bytes(1 << 30), Bytes(2 << 30));
/// A disk with fewer free inodes counts as having no free space.
const INODES_MIN: u64 = 32;
/// Percentage of the last minute in which all processes stalled on memory: the condition is raised at the first value
/// and cleared below the second.
const MEMORY_STALLED: (f32, f32) = (10.0, 2.0);
/// Smallest clock change, in milliseconds, that counts as a jump rather than a routine correction.
const JUMP_MIN: i64 = 5_000;
/// How long a clock jump stays reported.
const JUMP_REPORT_DURATION: Duration = Duration::from_secs(600);
/// Package managers create this file when an update takes effect only after a reboot.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// Host readings at one point in time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    pub wall: Timestamp,
    pub monotonic: Duration,
    pub disk: Bytes,
    pub disk_free: Bytes,
    /// `None` if the kernel does not report memory pressure.
    pub memory_stalled: Option<f32>,
    /// Whether the container engine responds. `None` if no engine was detected.
    pub engine: Option<bool>,
    pub needs_reboot: bool,
}

/// Samples the host. The caller supplies the engine status.
pub fn sample(
    data_dir: &Path,
    wall: Timestamp,
    monotonic: Duration,
    engine: Option<bool>,
) -> Sample {
    let (disk, disk_free) = rustix::fs::statvfs(data_dir)
        .map(|fs| {
            // A file system that allocates inodes on demand reports a total of zero.
            let free_blocks = if fs.f_files > 0 && fs.f_favail < INODES_MIN {
                0
            } else {
                fs.f_bavail
            };
            (
                fs.f_blocks.saturating_mul(fs.f_frsize),
                free_blocks.saturating_mul(fs.f_frsize),
            )
        })
        .unwrap_or_default();
    let memory_stalled = procfs::MemoryPressure::current()
        .ok()
        .map(|pressure| pressure.full.avg60);
    Sample {
        wall,
        monotonic,
        disk: Bytes(disk),
        disk_free: Bytes(disk_free),
        memory_stalled,
        engine,
        needs_reboot: Path::new(REBOOT_REQUIRED).exists(),
    }
}

/// Returns the condition of a node that has failed to close the ports of its replicas.
pub fn ports_open(cause: &str) -> NodeCondition {
    NodeCondition {
        kind: "ports_open".to_owned(),
        message: format!("the ports of its replicas are open to the outside: {cause}"),
    }
}

/// Derives node conditions from successive samples.
#[derive(Debug, Default)]
pub struct Conditions {
    disk_low: bool,
    /// The scheduler places no replicas on a node with a full disk.
    disk_full: bool,
    memory_pressure: bool,
    /// Whether an engine has responded since the agent started.
    engine_seen: bool,
    /// Last offset of the wall clock from the monotonic clock, in milliseconds.
    offset: Option<i64>,
    /// Size and time of the last clock jump.
    jump: Option<(i64, Duration)>,
}

impl Conditions {
    /// Processes a sample and returns the current conditions.
    pub fn update(&mut self, sample: Sample) -> Vec<NodeCondition> {
        let Sample {
            wall,
            monotonic,
            disk,
            disk_free,
            memory_stalled,
            engine,
            needs_reboot,
        } = sample;
        if disk.0 > 0 {
            let level = if self.disk_low {
                DISK_FREE.1
            } else {
                DISK_FREE.0
            };
            self.disk_low = u128::from(disk_free.0) * 1000 < u128::from(disk.0) * u128::from(level);
            self.disk_full = self.disk_low
                && disk_free.0
                    < if self.disk_full {
                        DISK_FULL.1.0
                    } else {
                        DISK_FULL.0.0
                    };
        }
        if let Some(stalled) = memory_stalled {
            self.memory_pressure = stalled
                >= if self.memory_pressure {
                    MEMORY_STALLED.1
                } else {
                    MEMORY_STALLED.0
                };
        }
        self.engine_seen |= engine == Some(true);
        let offset = wall.0 as i64 - monotonic.as_millis() as i64;
        if let Some(jump) = self
            .offset
            .replace(offset)
            .map(|before| offset - before)
            .filter(|jump| jump.abs() >= JUMP_MIN)
        {
            self.jump = Some((jump, monotonic));
        }
        self.jump = self
            .jump
            .filter(|(_, at)| monotonic.saturating_sub(*at) < JUMP_REPORT_DURATION);

        let condition = |kind: &str, what: String| NodeCondition {
            kind: kind.to_owned(),
            message: what,
        };
        let mut raised = Vec::new();
        if self.disk_full {
            raised.push(condition(
                "disk_full",
                "the disk is full; no new replicas will be scheduled".to_owned(),
            ));
        } else if self.disk_low {
            raised.push(condition(
                "disk_low",
                format!("less than {}% of disk space is free", DISK_FREE.0 / 10),
            ));
        }
        if self.memory_pressure {
            raised.push(condition(
                "memory_pressure",
                "memory pressure is high".to_owned(),
            ));
        }
        if engine.map_or(self.engine_seen, |responds| !responds) {
            raised.push(condition(
                "engine_down",
                "the container engine is not responding".to_owned(),
            ));
        }
        if let Some((jump, _)) = self.jump {
            let direction = if jump > 0 { "ahead" } else { "back" };
            raised.push(condition(
                "clock_jump",
                format!("the clock jumped {}s {direction}", jump.abs() / 1000),
            ));
        }
        if needs_reboot {
            raised.push(condition(
                "reboot_required",
                "the operating system needs a reboot to finish an update".to_owned(),
            ));
        }
        raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(conditions: &mut Conditions, sample: Sample) -> Vec<String> {
        conditions
            .update(sample)
            .into_iter()
            .map(|condition| condition.kind)
            .collect()
    }

    fn at(seconds: u64) -> Sample {
        let monotonic = Duration::from_secs(seconds);
        Sample {
            wall: Timestamp(1_000_000 + seconds * 1000),
            monotonic,
            disk: Bytes(1000),
            disk_free: Bytes(500),
            memory_stalled: Some(0.0),
            engine: None,
            needs_reboot: false,
        }
    }

    #[test]
    fn pending_reboot_is_reported() {
        let mut conditions = Conditions::default();
        let pending = Sample {
            needs_reboot: true,
            ..at(0)
        };
        assert_eq!(kinds(&mut conditions, pending), ["reboot_required"]);
        assert!(kinds(&mut conditions, at(10)).is_empty());
    }

    #[test]
    fn conditions_have_hysteresis() {
        let mut conditions = Conditions::default();
        assert!(kinds(&mut conditions, at(0)).is_empty());
        assert_eq!(
            kinds(
                &mut conditions,
                Sample {
                    disk_free: Bytes(49),
                    ..at(10)
                }
            ),
            ["disk_full"]
        );
        assert_eq!(
            kinds(
                &mut conditions,
                Sample {
                    disk_free: Bytes(60),
                    ..at(20)
                }
            ),
            ["disk_full"]
        );
        assert!(
            kinds(
                &mut conditions,
                Sample {
                    disk_free: Bytes(70),
                    ..at(30)
                }
            )
            .is_empty()
        );
        assert!(
            kinds(
                &mut conditions,
                Sample {
                    memory_stalled: Some(9.0),
                    ..at(40)
                }
            )
            .is_empty()
        );
        assert_eq!(
            kinds(
                &mut conditions,
                Sample {
                    memory_stalled: Some(30.0),
                    ..at(50)
                }
            ),
            ["memory_pressure"]
        );
        assert_eq!(
            kinds(
                &mut conditions,
                Sample {
                    memory_stalled: Some(3.0),
                    ..at(60)
                }
            ),
            ["memory_pressure"]
        );
        assert!(kinds(&mut conditions, at(70)).is_empty());
    }

    #[test]
    fn disk_thresholds_suit_small_and_large_disks() {
        let mut conditions = Conditions::default();
        let mut with = |disk, free| {
            kinds(
                &mut conditions,
                Sample {
                    disk: Bytes::mib(disk),
                    disk_free: Bytes::mib(free),
                    ..at(0)
                },
            )
        };
        assert!(with(250_000, 20_000).is_empty());
        assert_eq!(with(250_000, 10_000), ["disk_low"]);
        assert_eq!(with(250_000, 1_000), ["disk_full"]);
        assert_eq!(with(250_000, 1_500), ["disk_full"]);
        assert_eq!(with(250_000, 3_000), ["disk_low"]);
        assert!(with(30, 25).is_empty());
        assert_eq!(with(30, 1), ["disk_full"]);
    }

    #[test]
    fn engine_down_is_reported_only_if_an_engine_is_or_was_present() {
        let mut conditions = Conditions::default();
        let mut with = |engine| kinds(&mut conditions, Sample { engine, ..at(0) });
        assert!(
            with(None).is_empty(),
            "a host that never had an engine must not report it as down"
        );
        assert_eq!(with(Some(false)), ["engine_down"]);
        assert!(with(Some(true)).is_empty());
        assert_eq!(
            with(None),
            ["engine_down"],
            "an engine whose socket disappeared must be reported as down"
        );
    }

    #[test]
    fn clock_jump_is_reported_temporarily() {
        let mut conditions = Conditions::default();
        conditions.update(at(0));
        let later = |seconds: u64, ahead: i64| Sample {
            wall: Timestamp(at(seconds).wall.0.saturating_add_signed(ahead)),
            ..at(seconds)
        };
        assert!(
            conditions.update(later(10, 900)).is_empty(),
            "a small clock correction must not count as a jump"
        );
        let reported = conditions.update(later(20, 3_600_900));
        assert_eq!(reported[0].message, "the clock jumped 3600s ahead");
        assert_eq!(
            conditions.update(later(30, 3_600_900)),
            reported,
            "the condition text must stay constant"
        );
        assert!(conditions.update(later(700, 3_600_900)).is_empty());
    }
}
