//! Measures the disk's own limit: sequential small durable writes at full speed.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

/// One page, the smallest write a store makes.
const WRITE_SIZE: usize = 4096;
/// Size of the preallocated file.
const PREALLOCATED: usize = 256 << 20;

/// Prints the rate and latency of fdatasync. `mode` selects the initial state of the file: `append` (empty, so it
/// grows), `fallocate` (space reserved) or `written` (filled with zeros).
pub fn probe(dir: &str, seconds: f64, mode: &str) -> anyhow::Result<()> {
    let path = Path::new(dir).join(format!("fdatasync-{}", std::process::id()));
    let file = File::options()
        .create_new(true)
        .write(true)
        .open(&path)
        .with_context(|| format!("failed to create {}", path.display()))?;
    std::fs::remove_file(&path)?; // unlink now so that the file is never left behind
    match mode {
        "append" => {}
        // SAFETY: the file descriptor is open and ours, and the call accesses no memory.
        "fallocate" => anyhow::ensure!(
            unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, PREALLOCATED as i64) } == 0,
            "no room"
        ),
        "written" => {
            let zeros = vec![0; 1 << 20];
            for n in 0..PREALLOCATED / zeros.len() {
                file.write_all_at(&zeros, (n * zeros.len()) as u64)?;
            }
        }
        other => bail!("unknown way `{other}`"),
    }
    file.sync_all()?;
    let data = [7u8; WRITE_SIZE];
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < Duration::from_secs_f64(seconds) {
        let before = Instant::now();
        let at = latencies.len() * WRITE_SIZE
            % if mode == "append" {
                usize::MAX
            } else {
                PREALLOCATED
            };
        file.write_all_at(&data, at as u64)?;
        file.sync_data()?;
        latencies.push(before.elapsed().as_micros() as u32);
    }
    let per_second = latencies.len() as f64 / start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let quantile =
        |q: f64| latencies[((latencies.len() as f64 * q) as usize).min(latencies.len() - 1)];
    println!(
        "{}",
        serde_json::json!({ "how": mode, "per_second": per_second, "p50_us": quantile(0.5), "p99_us": quantile(0.99) })
    );
    Ok(())
}
