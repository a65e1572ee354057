//! Reads the trace files.

use std::fs;
use std::path::{Path, PathBuf};

use optimus_analysis::{MINUTE, Sample};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The time between two values of a job.
pub const JOB_STEP: u64 = 5 * MINUTE;

pub struct Job {
    pub cpu: Vec<f64>,
    pub memory: Vec<f64>,
}

/// A series with the time ranges in which an alarm is right.
pub struct Labelled {
    pub samples: Vec<Sample>,
    pub windows: Vec<(u64, u64)>,
}

fn csv_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension == "csv")
            && !path.ends_with("windows.csv")
    });
    paths.sort();
    Ok(paths)
}

/// Returns the rows after the header.
fn rows<const N: usize>(path: &Path) -> Result<Vec<[String; N]>> {
    let row = |line: &str| {
        let cells: Vec<String> = line.split(',').map(|cell| cell.trim().to_owned()).collect();
        cells
            .try_into()
            .map_err(|_| format!("{}: expected {N} columns in `{line}`", path.display()).into())
    };
    fs::read_to_string(path)?
        .lines()
        .skip(1)
        .filter(|line| !line.is_empty())
        .map(row)
        .collect()
}

fn millis(text: &str) -> Result<u64> {
    Ok(format!("{text}Z")
        .parse::<jiff::Timestamp>()?
        .as_millisecond()
        .try_into()?)
}

pub fn jobs(dir: &Path) -> Result<Vec<Job>> {
    let job = |path: &PathBuf| {
        let values = rows(path)?
            .into_iter()
            .map(|[_, cpu, memory]| Ok((cpu.parse::<f64>()?, memory.parse::<f64>()?)));
        values
            .collect::<Result<_>>()
            .map(|(cpu, memory)| Job { cpu, memory })
    };
    csv_files(dir)?.iter().map(job).collect()
}

pub fn labelled(dir: &Path) -> Result<Vec<Labelled>> {
    let labels = rows::<3>(&dir.join("windows.csv"))?;
    let series = |path: &PathBuf| {
        let sample = |[time, value]: [String; 2]| {
            Ok(Sample {
                at: millis(&time)?,
                mean: value.parse()?,
                peak: value.parse()?,
            })
        };
        let windows = labels
            .iter()
            .filter(|[file, ..]| path.ends_with(file))
            .map(|[_, start, end]| Ok((millis(start)?, millis(end)?)));
        Ok(Labelled {
            samples: rows(path)?.into_iter().map(sample).collect::<Result<_>>()?,
            windows: windows.collect::<Result<_>>()?,
        })
    };
    csv_files(dir)?.iter().map(series).collect()
}
