//! The PostgreSQL settings of a point-in-time recovery.
//!
//! They must not outlive the recovery: `pg_basebackup` copies `postgresql.auto.conf`, and a standby would obey them.
//! That file therefore only includes them from the directory that the server removes when the recovery ends.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Directory for the WAL files, inside the data directory. The server removes it after recovery.
pub(super) const RESTORE_DIR: &str = "optimus_wal";
/// The file with the recovery settings, relative to the data directory.
pub(super) const RECOVERY_SETTINGS: &str = "optimus_wal/recovery.conf";
/// The configuration file that the server reads last.
pub(super) const SETTINGS: &str = "postgresql.auto.conf";
const SETTINGS_MAX: u64 = 16 << 20;
/// A hot standby fails, or pauses, when the WAL comes from a server with higher limits than its own.
pub(super) const NO_HOT_STANDBY: &str = "hot_standby = off\n";
/// The starts of the lines that an earlier restore may have left in [`SETTINGS`].
const LEFTOVERS: [&str; 4] = [
    "# How a restore by Optimus",
    "restore_command",
    "recovery_end_command",
    "recovery_target_",
];

/// Renders the recovery settings. Recovery stops before the first record at or after `stop`, or else at the end of the
/// WAL.
pub(super) fn render(timeline: u32, stop: Option<u64>) -> String {
    let stop = stop
        .map(|stop| format!("{:X}/{:X}", stop >> 32, stop & 0xFFFF_FFFF))
        .unwrap_or_default();
    // The server accepts only one target, and a manual recovery may have left a time in its configuration.
    // It also reads past the target. A recycled segment of that kind would pass for the new timeline's next one.
    format!(
        "restore_command = 'cp {RESTORE_DIR}/%f \"%p\"'\n\
         recovery_end_command = 'rm -rf {RESTORE_DIR}'\n\
         recovery_target_time = ''\n\
         recovery_target_lsn = '{stop}'\n\
         recovery_target_inclusive = off\n\
         recovery_target_timeline = '{timeline}'\n\
         recovery_target_action = 'promote'\n\
         wal_recycle = off\n"
    )
}

/// Makes the configuration of the data directory include [`RECOVERY_SETTINGS`].
pub(super) fn include(data: &Path) -> io::Result<()> {
    // This process writes as root, and the workload controls the data.
    let flags = (rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK).bits() as i32;
    let mut options = OpenOptions::new();
    let mut file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(flags)
        .open(data.join(SETTINGS))?;
    let meta = file.metadata()?;
    let mut text = Vec::new();
    if !meta.is_file() || meta.len() > SETTINGS_MAX {
        return Err(io::Error::other(format!(
            "{SETTINGS} must be a regular file of at most {SETTINGS_MAX} bytes"
        )));
    }
    file.read_to_end(&mut text)?;
    let text = with_include(&text);
    file.write_all_at(&text, 0)?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

fn with_include(text: &[u8]) -> Vec<u8> {
    let was_restored = String::from_utf8_lossy(text).contains(&format!("cp {RESTORE_DIR}/"));
    let directive = format!("include_if_exists '{RECOVERY_SETTINGS}'\n");
    let is_leftover = |line: &[u8]| {
        line == directive.as_bytes()
            || (was_restored
                && LEFTOVERS
                    .iter()
                    .any(|start| line.starts_with(start.as_bytes())))
    };
    let mut kept: Vec<u8> = text
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| !is_leftover(line))
        .flatten()
        .copied()
        .collect();
    if kept.last().is_some_and(|byte| *byte != b'\n') {
        kept.push(b'\n');
    }
    kept.extend_from_slice(directive.as_bytes());
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_target_is_in_postgres_format() {
        let settings = render(2, Some(0x1A_0300_0159));
        assert!(
            settings.contains("recovery_target_lsn = '1A/3000159'\n"),
            "{settings}"
        );
        assert!(render(2, None).contains("recovery_target_lsn = ''\n"));
    }

    #[test]
    fn only_the_settings_of_earlier_restores_are_removed() {
        let included =
            |text: &str| String::from_utf8_lossy(&with_include(text.as_bytes())).into_owned();
        let expected = "work_mem = '5MB'\ninclude_if_exists 'optimus_wal/recovery.conf'\n";
        for text in [
            "work_mem = '5MB'",
            expected,
            "restore_command = 'cp optimus_wal/%f \"%p\"'\nrecovery_target_time = ''\nwork_mem = '5MB'\n",
        ] {
            assert_eq!(included(text), expected);
        }
        assert!(
            included("restore_command = 'fetch %f'\n")
                .starts_with("restore_command = 'fetch %f'\n")
        );
    }
}
