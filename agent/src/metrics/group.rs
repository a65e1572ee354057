//! Samples the resource usage of one cgroup.

use std::io;
use std::path::{Path, PathBuf};

use optimus_common::ResourceStats;

use super::files::{StatFile, field, some_total};

/// Paths of a cgroup's statistics files. `None` for those this host lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CgroupStatFiles {
    /// CPU time in nanoseconds, on v1 only. v2 reports it in `cpu_stat`.
    pub cpuacct: Option<PathBuf>,
    pub cpu_stat: Option<PathBuf>,
    pub memory: Option<PathBuf>,
    pub memory_stat: Option<PathBuf>,
    pub memory_peak: Option<PathBuf>,
    pub oom: Option<PathBuf>,
    pub pids: Option<PathBuf>,
    pub procs: Option<PathBuf>,
    pub io: Option<PathBuf>,
    pub pressure_cpu: Option<PathBuf>,
    pub pressure_memory: Option<PathBuf>,
    pub pressure_io: Option<PathBuf>,
}

/// Repeatedly samples one cgroup. Fails once the cgroup is gone.
#[derive(Debug)]
pub struct CgroupSampler {
    cpuacct: Option<StatFile>,
    cpu_stat: Option<StatFile>,
    memory: Option<StatFile>,
    memory_stat: Option<StatFile>,
    memory_peak: Option<StatFile>,
    oom: Option<StatFile>,
    pids: Option<StatFile>,
    procs: Option<StatFile>,
    io: Option<StatFile>,
    pressure: [Option<StatFile>; 3],
}

impl CgroupSampler {
    pub fn open(files: &CgroupStatFiles) -> CgroupSampler {
        let open = |path: &Option<PathBuf>| path.as_deref().and_then(StatFile::open);
        CgroupSampler {
            cpuacct: open(&files.cpuacct),
            cpu_stat: open(&files.cpu_stat),
            memory: open(&files.memory),
            memory_stat: open(&files.memory_stat),
            memory_peak: open(&files.memory_peak),
            oom: open(&files.oom),
            pids: open(&files.pids),
            procs: open(&files.procs),
            io: open(&files.io),
            pressure: [
                open(&files.pressure_cpu),
                open(&files.pressure_memory),
                open(&files.pressure_io),
            ],
        }
    }

    /// Reads all metrics except the number of open files.
    pub fn read(&self, buffer: &mut Vec<u8>) -> io::Result<ResourceStats> {
        let mut stats = ResourceStats::default();
        if let Some(file) = &self.cpu_stat {
            let text = file.read(buffer)?;
            stats.cpu_usec = field(text, "usage_usec");
            stats.throttled_usec = field(text, "throttled_usec")
                .or_else(|| field(text, "throttled_time").map(|ns| ns / 1000));
        }
        if let Some(file) = &self.cpuacct {
            stats.cpu_usec = Some(file.number(buffer)? / 1000);
        }
        if let Some(file) = &self.memory {
            stats.memory = Some(file.number(buffer)?);
        }
        if let Some(file) = &self.memory_stat {
            let text = file.read(buffer)?;
            stats.inactive_file =
                field(text, "total_inactive_file").or_else(|| field(text, "inactive_file"));
        }
        if let Some(file) = &self.memory_peak {
            stats.memory_peak = Some(file.number(buffer)?);
        }
        if let Some(file) = &self.oom {
            stats.oom_kills = Some(optimus_runner::oom_kills(file.read(buffer)?));
        }
        if let Some(file) = &self.pids {
            stats.pids = Some(file.number(buffer)?);
        }
        if let Some(file) = &self.io {
            let (read, write) = io_totals(file.read(buffer)?);
            stats.io_read = Some(read);
            stats.io_write = Some(write);
        }
        for (file, value) in self.pressure.iter().zip([
            &mut stats.pressure_cpu,
            &mut stats.pressure_memory,
            &mut stats.pressure_io,
        ]) {
            // If pressure accounting was disabled at boot, the file exists but cannot be read.
            *value = file.as_ref().and_then(|f| some_total(f.read(buffer).ok()?));
        }
        Ok(stats)
    }

    /// Counts the open files of the cgroup's first [`PROCESSES_COUNTED`] processes. Costs one system call per process.
    pub fn fds(&self, buffer: &mut Vec<u8>) -> Option<u64> {
        let text = self.procs.as_ref()?.read(buffer).ok()?;
        Some(
            text.lines()
                .take(PROCESSES_COUNTED)
                .filter_map(|pid| open_files(Path::new("/proc").join(pid).join("fd").as_path()))
                .sum(),
        )
    }
}

/// Maximum number of processes per cgroup whose open files are counted.
pub const PROCESSES_COUNTED: usize = 64;

/// Counts the entries of an fd directory. Since Linux 6.2, its size is that count.
fn open_files(dir: &Path) -> Option<u64> {
    match std::fs::metadata(dir).ok()?.len() {
        0 => Some(std::fs::read_dir(dir).ok()?.count() as u64),
        files => Some(files),
    }
}

/// Bytes read and written over all devices: v2 `io.stat` (`8:0 rbytes=1 wbytes=2 ...`) or v1
/// `blkio.throttle.io_service_bytes` (`8:0 Read 1`).
fn io_totals(text: &str) -> (u64, u64) {
    let mut read = 0u64;
    let mut write = 0u64;
    for line in text.lines() {
        let mut words = line.split(' ').skip(1);
        match (words.next(), words.next()) {
            (Some("Read"), Some(n)) => read = read.saturating_add(n.parse().unwrap_or(0)),
            (Some("Write"), Some(n)) => write = write.saturating_add(n.parse().unwrap_or(0)),
            _ => {
                for word in line.split(' ') {
                    if let Some(n) = word.strip_prefix("rbytes=") {
                        read = read.saturating_add(n.parse().unwrap_or(0));
                    } else if let Some(n) = word.strip_prefix("wbytes=") {
                        write = write.saturating_add(n.parse().unwrap_or(0));
                    }
                }
            }
        }
    }
    (read, write)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_summed_over_devices() {
        assert_eq!(
            io_totals(
                "8:0 rbytes=10 wbytes=5 rios=1 wios=1 dbytes=0 dios=0\n8:16 rbytes=1 wbytes=2\n"
            ),
            (11, 7)
        );
        assert_eq!(
            io_totals(
                "8:0 Read 4\n8:0 Write 6\n8:0 Sync 10\n8:0 Async 0\n8:0 Total 10\nTotal 10\n"
            ),
            (4, 6)
        );
        assert_eq!(io_totals(""), (0, 0));
    }

    #[test]
    fn v1_and_v2_cgroups_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            Some(path)
        };
        let mut buffer = Vec::new();
        let v2 = CgroupStatFiles {
            cpu_stat: file(
                "cpu.stat",
                "usage_usec 500\nuser_usec 1\nthrottled_usec 20\n",
            ),
            memory: file("memory.current", "4096\n"),
            memory_stat: file("memory.stat", "anon 1\ninactive_file 96\n"),
            oom: file("memory.events", "low 0\noom 1\noom_kill 2\n"),
            pressure_cpu: file(
                "cpu.pressure",
                "some avg10=0.00 avg60=0.00 avg300=0.00 total=7\n",
            ),
            ..CgroupStatFiles::default()
        };
        let reading = CgroupSampler::open(&v2).read(&mut buffer).unwrap();
        assert_eq!(
            (
                reading.cpu_usec,
                reading.throttled_usec,
                reading.memory,
                reading.inactive_file
            ),
            (Some(500), Some(20), Some(4096), Some(96))
        );
        assert_eq!(
            (reading.oom_kills, reading.pressure_cpu, reading.pids),
            (Some(2), Some(7), None)
        );
        let v1 = CgroupStatFiles {
            cpuacct: file("cpuacct.usage", "2000000\n"),
            cpu_stat: file(
                "v1.cpu.stat",
                "nr_periods 1\nnr_throttled 1\nthrottled_time 3000\n",
            ),
            memory_stat: file(
                "v1.memory.stat",
                "inactive_file 1\ntotal_inactive_file 55\n",
            ),
            ..CgroupStatFiles::default()
        };
        let reading = CgroupSampler::open(&v1).read(&mut buffer).unwrap();
        assert_eq!(
            (
                reading.cpu_usec,
                reading.throttled_usec,
                reading.inactive_file
            ),
            (Some(2000), Some(3), Some(55))
        );
    }

    #[test]
    fn open_files_of_current_process_are_counted() {
        let before = open_files(Path::new("/proc/self/fd")).unwrap();
        let _more: Vec<_> = (0..5)
            .map(|_| std::fs::File::open("/dev/null").unwrap())
            .collect();
        assert!(open_files(Path::new("/proc/self/fd")).unwrap() >= before.min(3) + 5);
    }
}
