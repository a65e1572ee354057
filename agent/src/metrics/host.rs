//! Samples the resource usage of the whole host.

use std::io;
use std::path::{Path, PathBuf};

use optimus_common::ResourceStats;
use procfs::FromRead;

use super::files::{StatFile, some_total};

/// Bytes of a sector in `/proc/diskstats`, whatever the device.
const SECTOR: u64 = 512;

/// Repeatedly samples the host.
#[derive(Debug)]
pub struct HostSampler {
    stat: Option<StatFile>,
    memory: Option<StatFile>,
    load: Option<StatFile>,
    net: Option<StatFile>,
    disks: Option<StatFile>,
    pressure: [Option<StatFile>; 3],
    /// The file system of this path counts as the host's disk.
    data: PathBuf,
}

impl HostSampler {
    pub fn open(data: &Path) -> HostSampler {
        let proc = |name: &str| StatFile::open(&Path::new("/proc").join(name));
        HostSampler {
            stat: proc("stat"),
            memory: proc("meminfo"),
            load: proc("loadavg"),
            net: proc("net/dev"),
            disks: proc("diskstats"),
            pressure: [
                proc("pressure/cpu"),
                proc("pressure/memory"),
                proc("pressure/io"),
            ],
            data: data.to_owned(),
        }
    }

    /// Reads the host's metrics. Unreadable ones are omitted.
    pub fn read(&self, buffer: &mut Vec<u8>) -> ResourceStats {
        let mut stats = ResourceStats::default();
        if let Some(text) = read_text(&self.stat, buffer) {
            stats.cpu_usec = busy_usec(text);
        }
        if let Some(memory) = read_text(&self.memory, buffer)
            .and_then(|t| procfs::Meminfo::from_read(t.as_bytes()).ok())
        {
            stats.memory = Some(memory.mem_total.saturating_sub(memory.mem_free));
            let available = memory.mem_available.unwrap_or(memory.mem_free);
            // Chosen so that the working set equals total minus available memory.
            stats.inactive_file = Some(available.saturating_sub(memory.mem_free));
        }
        if let Some(load) = read_text(&self.load, buffer)
            .and_then(|t| procfs::LoadAverage::from_read(t.as_bytes()).ok())
        {
            stats.load = Some((load.one.max(0.0) * 100.0).round() as u64);
            stats.pids = Some(u64::from(load.max));
        }
        if let Some(text) = read_text(&self.net, buffer) {
            let (receive, transmit) = net_totals(text);
            stats.net_receive = Some(receive);
            stats.net_transmit = Some(transmit);
        }
        if let Some(text) = read_text(&self.disks, buffer) {
            let (read, write) = disk_totals(text);
            stats.io_read = Some(read);
            stats.io_write = Some(write);
        }
        for (file, value) in self.pressure.iter().zip([
            &mut stats.pressure_cpu,
            &mut stats.pressure_memory,
            &mut stats.pressure_io,
        ]) {
            *value = read_text(file, buffer).and_then(some_total);
        }
        if let Ok(disk) = rustix::fs::statvfs(&self.data) {
            stats.disk = Some(
                disk.f_blocks
                    .saturating_sub(disk.f_bfree)
                    .saturating_mul(disk.f_frsize),
            );
            stats.disk_free = Some(disk.f_bavail.saturating_mul(disk.f_frsize));
        }
        stats
    }
}

fn read_text<'b>(file: &Option<StatFile>, buffer: &'b mut Vec<u8>) -> Option<&'b str> {
    let read: io::Result<&str> = file.as_ref()?.read(buffer);
    read.inspect_err(|error| tracing::debug!(%error, "failed to read a file in /proc"))
        .ok()
}

/// Returns the total CPU time, excluding idle and I/O wait. Only the first line is needed; the others are per core.
fn busy_usec(text: &str) -> Option<u64> {
    let ticks: Vec<u64> = text
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_ascii_whitespace()
        .map_while(|n| n.parse().ok())
        .collect();
    let [user, nice, system, _idle, _waiting, irq, softirq, rest @ ..] = ticks.as_slice() else {
        return None;
    };
    let stolen = rest.first().copied().unwrap_or(0);
    let busy = user + nice + system + irq + softirq + stolen;
    Some(busy.saturating_mul(1_000_000 / procfs::ticks_per_second().max(1)))
}

/// Returns the bytes received and sent, excluding loopback and virtual interfaces that would count traffic twice.
fn net_totals(text: &str) -> (u64, u64) {
    let mut receive = 0u64;
    let mut transmit = 0u64;
    for line in text.lines().skip(2) {
        let Some((name, numbers)) = line.split_once(':') else {
            continue;
        };
        let name = name.trim();
        if name == "lo"
            || ["veth", "docker", "br-", "bond", "vlan", "ifb"]
                .iter()
                .any(|kind| name.starts_with(kind))
        {
            continue;
        }
        let mut numbers = numbers
            .split_ascii_whitespace()
            .map(|n| n.parse::<u64>().unwrap_or(0));
        receive = receive.saturating_add(numbers.next().unwrap_or(0));
        transmit = transmit.saturating_add(numbers.nth(7).unwrap_or(0));
    }
    (receive, transmit)
}

/// Returns the bytes read and written by whole disks. Partitions, loop devices and RAM disks would count twice.
fn disk_totals(text: &str) -> (u64, u64) {
    let mut read = 0u64;
    let mut write = 0u64;
    for line in text.lines() {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [
            _major,
            _minor,
            name,
            _reads,
            _merged,
            sectors_read,
            _ms,
            _writes,
            _wmerged,
            sectors_written,
            ..,
        ] = fields.as_slice()
        else {
            continue;
        };
        if !is_whole_disk(name) {
            continue;
        }
        read = read.saturating_add(
            sectors_read
                .parse::<u64>()
                .unwrap_or(0)
                .saturating_mul(SECTOR),
        );
        write = write.saturating_add(
            sectors_written
                .parse::<u64>()
                .unwrap_or(0)
                .saturating_mul(SECTOR),
        );
    }
    (read, write)
}

/// `sda`, `vda`, `nvme0n1`, `mmcblk0`; not `sda1`, `nvme0n1p2`, `loop0`, `dm-0`.
fn is_whole_disk(name: &str) -> bool {
    let letters_only =
        |rest: &str| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_lowercase());
    if let Some(rest) = ["sd", "vd", "xvd", "hd"]
        .iter()
        .find_map(|kind| name.strip_prefix(kind))
    {
        return letters_only(rest);
    }
    (name.starts_with("nvme") || name.starts_with("mmcblk")) && !name.contains('p')
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_and_disks_count_once() {
        let net = "Inter-|   Receive\n face |bytes\n    lo: 9 0 0 0 0 0 0 0 9 0\n  eth0: 100 1 0 0 0 0 0 0 40 1\nveth1: 5 0 0 0 0 0 0 0 5 0\n";
        assert_eq!(net_totals(net), (100, 40));
        let disks = "8 0 sda 1 0 10 0 1 0 20 0 0 0 0\n8 1 sda1 1 0 10 0 1 0 20 0\n7 0 loop0 1 0 10 0 1 0 20 0\n259 0 nvme0n1 1 0 2 0 1 0 4 0\n259 1 nvme0n1p1 1 0 2 0 1 0 4 0\n";
        assert_eq!(disk_totals(disks), (12 * SECTOR, 24 * SECTOR));
    }

    #[test]
    fn host_usage_is_readable() {
        let dir = tempfile::tempdir().unwrap();
        let sampler = HostSampler::open(dir.path());
        let mut buffer = Vec::new();
        let first = sampler.read(&mut buffer);
        for (name, value) in [
            ("cpu", first.cpu_usec),
            ("memory", first.memory),
            ("disk", first.disk),
            ("load", first.load),
            ("net", first.net_receive),
        ] {
            assert!(value.is_some(), "{name}");
        }
        let mut spin = 0u64;
        loop {
            spin = spin.wrapping_add(1);
            if spin.is_multiple_of(100_000) && sampler.read(&mut buffer).cpu_usec > first.cpu_usec {
                break; // the counter advances after one tick of CPU time
            }
        }
    }
}
