//! Dump-based backups: saves the output of a command in a replica, and restores it by piping it into another command.
//!
//! The dump is written to disk completely before it is backed up, so a failed command produces no backup.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::RunId;
use optimus_common::backup::{BackupFailure, Finding, PARTLY_LOADED};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::previous_data;
use crate::driver::Run;
use crate::driver::command::{Command, CommandExit, Input, Output};

/// Name of the dump file, which has a directory of its own.
pub const FILE: &str = "dump";
/// Timeout of the dump and load commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Bytes kept from the end of a command's diagnostic output.
const DIAGNOSTICS_MAX: usize = 4 << 10;
const CHUNK_SIZE: usize = 64 << 10;

/// A temporary directory, removed with its contents on drop.
pub struct Spool(pub PathBuf);

impl Spool {
    pub fn new(dir: PathBuf) -> std::io::Result<Self> {
        let _ = optimus_host::tree::remove(&dir); // may be left from a previous agent
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)?;
        Ok(Spool(dir))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        let _ = optimus_host::tree::remove(&self.0); // it may have been moved
    }
}

/// A dump of the data as it was before a restore. It is kept as long as a volume's previous data, or longer
/// if its own restore did not complete, because the next dump then has only part of the data.
pub struct SafetyDump {
    dir: PathBuf,
    restore: String,
}

/// File that holds the ID of the restore that the dump belongs to. It is written last, and before the restore changes
/// anything.
const RESTORE_ID_FILE: &str = "of";
/// File that exists from before a load until it has succeeded or has been undone.
pub(super) const INCOMPLETE_FILE: &str = "incomplete";
/// Directory of the dumps from before earlier restores.
const EARLIER_DIR: &str = "earlier";

impl SafetyDump {
    pub fn new(dir: PathBuf, restore: RunId) -> Self {
        SafetyDump {
            dir,
            restore: restore.to_string(),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(FILE)
    }

    pub fn exists(&self) -> bool {
        self.path().exists()
            && fs::read_to_string(self.dir.join(RESTORE_ID_FILE))
                .is_ok_and(|stored_id| stored_id == self.restore)
    }

    /// Moves a dump into place. It must be on the same file system.
    pub fn save(&self, dump_file: &Path) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        self.keep_earlier()?;
        fs::rename(dump_file, self.path())?;
        fs::File::create(self.dir.join(INCOMPLETE_FILE))?;
        let mut id_file = fs::File::create(self.dir.join(RESTORE_ID_FILE))?;
        id_file.write_all(self.restore.as_bytes())?;
        id_file.sync_all()?;
        fs::File::open(&self.dir)?.sync_all()
    }

    /// Moves the existing dump aside. If its restore completed, the expired dumps are deleted.
    fn keep_earlier(&self) -> io::Result<()> {
        if !self.path().exists() {
            return Ok(());
        }
        let earlier = self.dir.join(EARLIER_DIR);
        fs::create_dir_all(&earlier)?;
        let number = fs::read_dir(&earlier)?.count() + 1;
        let mut names = (number..).map(|number| earlier.join(format!("{FILE}-{number}")));
        let free = names.find(|name| !name.exists()).unwrap_or_default();
        fs::rename(self.path(), free)?;
        fs::File::open(&earlier)?.sync_all()?;
        if !self.dir.join(INCOMPLETE_FILE).exists() {
            let dumps = fs::read_dir(&earlier)?.flatten().map(|entry| entry.path());
            previous_data::remove_expired(dumps.collect(), 0);
            let _ = fs::remove_dir(&earlier); // only if it is empty
        }
        Ok(())
    }

    /// Records that the workload has whole data again.
    pub fn mark_complete(&self) {
        let _ = fs::remove_file(self.dir.join(INCOMPLETE_FILE)); // a leftover only keeps more dumps
    }

    /// Returns the end of a message that says where the data from before earlier restores is.
    pub fn earlier_note(&self) -> String {
        let earlier = self.dir.join(EARLIER_DIR);
        match earlier.exists() {
            true => format!(
                "; the data from before earlier restores is in {}",
                earlier.display()
            ),
            false => String::new(),
        }
    }

    /// Loads the safety dump back and adds the outcome to `failure`. Used when a previous agent died during a load and
    /// the restore cannot be completed.
    pub async fn roll_back(
        &self,
        runs: &[Arc<dyn Run>],
        argv: &[String],
        failure: BackupFailure,
    ) -> BackupFailure {
        let path = self.path();
        let dump_path = path.display();
        let cause = &failure.message;
        let loaded = load(runs, argv, &path).await;
        let finding = loaded.is_err().then_some(Finding::PartlyLoaded);
        let message = match loaded {
            Ok(()) => {
                // Roll back only once: a repeated request would discard later writes.
                let _ = fs::remove_file(self.dir.join(RESTORE_ID_FILE));
                // After an earlier incomplete restore, the data that was put back is itself incomplete.
                if self.earlier_note().is_empty() {
                    self.mark_complete();
                }
                format!("{cause}; the previous data was restored, and a copy is in {dump_path}")
            }
            Err(reason) => {
                format!(
                    "{cause}; {PARTLY_LOADED}: the previous data is in {dump_path}, but the command to load it {reason}"
                )
            }
        };
        BackupFailure { message, ..failure }.with(finding)
    }
}

/// Writes the command's stdout to a new file. The error is human-readable.
pub async fn dump(runs: &[Arc<dyn Run>], argv: &[String], to: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", to.display());
    let mut file = tokio::fs::File::create_new(to).await.map_err(failed)?;
    let (input_tx, input) = mpsc::channel(1);
    let _ = input_tx.try_send(Input::End); // the channel has capacity for one
    run_in_replica(runs, argv, input, Some(&mut file)).await?;
    drop(input_tx);
    file.sync_all().await.map_err(failed)
}

/// Like [`dump`], but also fails if any command of a pipeline fails, or if there is no output. The dump before a restore
/// is not checked in this way, because the data may be gone by then.
pub async fn checked_dump(runs: &[Arc<dyn Run>], argv: &[String], to: &Path) -> Result<(), String> {
    dump(runs, &with_pipefail(argv), to).await?;
    match tokio::fs::metadata(to).await {
        Ok(meta) if meta.len() == 0 => {
            Err("wrote nothing; it must write the dump to standard output".to_owned())
        }
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{}: {error}", to.display())),
    }
}

/// Runs the command line `$1` with `pipefail`. Debian's `sh` lacks that option, so bash is used if necessary.
const PIPEFAIL_SCRIPT: &str = r#"(set -o pipefail) 2>/dev/null && exec "$0" -o pipefail -c "$1"
command -v bash >/dev/null && exec bash --posix -O xpg_echo -o pipefail -c "$1"
exec "$0" -c "$1""#;

fn with_pipefail(argv: &[String]) -> Vec<String> {
    match argv {
        [shell, flag, line] if shell == "/bin/sh" && flag == "-c" && line.contains('|') => {
            ["/bin/sh", "-c", PIPEFAIL_SCRIPT, "/bin/sh", line.as_str()]
                .map(str::to_owned)
                .to_vec()
        }
        _ => argv.to_vec(),
    }
}

/// Pipes a file into the command. The error is human-readable.
pub async fn load(runs: &[Arc<dyn Run>], argv: &[String], from: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", from.display());
    let mut file = tokio::fs::File::open(from).await.map_err(failed)?;
    let (input_tx, input) = mpsc::channel(1);
    let feed = async {
        loop {
            let mut chunk = vec![0; CHUNK_SIZE];
            let length = file.read(&mut chunk).await.map_err(failed)?;
            chunk.truncate(length);
            let input = if length == 0 {
                Input::End
            } else {
                Input::Bytes(chunk)
            };
            if input_tx.send(input).await.is_err() || length == 0 {
                // The command's exit status decides the result. Keep the sender alive until then.
                return std::future::pending::<Result<(), String>>().await;
            }
        }
    };
    tokio::select! {
        fed = feed => fed,
        done = run_in_replica(runs, argv, input, None) => done,
    }
}

/// Runs a command in one of the replicas, and fails unless it succeeds.
async fn run_in_replica(
    runs: &[Arc<dyn Run>],
    argv: &[String],
    input: mpsc::Receiver<Input>,
    mut stdout_file: Option<&mut tokio::fs::File>,
) -> Result<(), String> {
    let run = runs
        .first()
        .ok_or("needs a running replica, and there is none")?;
    let (output, mut output_rx) = mpsc::channel::<Output>(4);
    let command = run.exec(Command {
        argv: argv.to_vec(),
        terminal: None,
        input,
        output,
    });
    let collect = async {
        let mut diagnostics = Vec::new();
        let mut written = Ok(());
        while let Some(Output {
            is_stderr: errors,
            bytes,
        }) = output_rx.recv().await
        {
            match &mut stdout_file {
                Some(file) if !errors && written.is_ok() => written = file.write_all(&bytes).await,
                Some(_) if !errors => {}
                _ => {
                    diagnostics.extend_from_slice(&bytes);
                    diagnostics.drain(..diagnostics.len().saturating_sub(DIAGNOSTICS_MAX));
                }
            }
        }
        if let Some(file) = &mut stdout_file
            && written.is_ok()
        {
            written = file.flush().await;
        }
        (diagnostics, written)
    };
    let (exit, (diagnostics, written)) =
        tokio::time::timeout(COMMAND_TIMEOUT, async { tokio::join!(command, collect) })
            .await
            .map_err(|_| "timed out after 12 hours".to_owned())?;
    let last = run
        .masker()
        .mask_text(&String::from_utf8_lossy(&diagnostics))
        .lines()
        .last()
        .map(|line| format!(": {}", line.chars().take(200).collect::<String>()));
    match exit {
        Ok(CommandExit::Code(0)) => {
            written.map_err(|error| format!("produced output that could not be saved: {error}"))
        }
        Ok(CommandExit::Code(code)) => Err(format!(
            "exited with code {code}{}",
            last.unwrap_or_default()
        )),
        Ok(CommandExit::Signal(signal)) => Err(format!("was killed by signal {signal}")),
        Err(reason) => Err(format!("could not run: {reason}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn safety_dump_belongs_to_one_restore() {
        let dir = tempfile::tempdir().unwrap();
        let safety_dump = |restore| {
            SafetyDump::new(
                dir.path().join("before"),
                RunId(uuid::Uuid::from_u128(restore)),
            )
        };
        let save_dump = |restore, content: &str| {
            fs::write(dir.path().join("now"), content).unwrap();
            safety_dump(restore).save(&dir.path().join("now")).unwrap();
        };
        assert!(!safety_dump(1).exists());
        save_dump(1, "first");
        assert!(safety_dump(1).exists() && !safety_dump(2).exists());
        save_dump(2, "second");
        assert!(safety_dump(2).exists() && !safety_dump(1).exists());
        assert_eq!(fs::read_to_string(safety_dump(2).path()).unwrap(), "second");
    }
}
