//! `optimus backup get`: downloads a file or directory from a backup.

use std::path::Path;

use optimus_api_types::v1::DownloadBackupRequest;
use optimus_common::WorkloadKey;
use optimus_host::safe_tar::{CallbackReader, ConfinedDir};

use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::pluralize;

/// Maximum number of downloaded chunks queued for unpacking.
const CHUNK_QUEUE_LEN: usize = 4;

pub(super) async fn download(
    session: &Session,
    key: &WorkloadKey,
    request: DownloadBackupRequest,
    to: &Path,
) -> Result<(), Failure> {
    let headline = format!(
        "cannot get {} of backup {}",
        escape_control(&request.path),
        escape_control(&request.backup)
    );
    let failed = |cause: String| Failure::new(Exit::Failed, headline.clone()).because(cause);
    let root = ConfinedDir::open(Path::new("/")).map_err(|error| failed(error.to_string()))?;
    let to = std::path::absolute(to).map_err(|error| failed(error.to_string()))?;
    let (sender, receiver) = std::sync::mpsc::sync_channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let unpack = tokio::task::spawn_blocking(move || {
        root.unpack(&to, CallbackReader::new(|| receiver.recv().ok()))
    });
    let url_path = format!("{}:download-backup", target::path(key));
    // Ignore send errors: if unpacking fails, its own error gives the reason.
    let downloaded = session
        .client
        .download(&url_path, &request, &headline, |chunk| {
            if !chunk.is_empty() {
                let _ = sender.send(chunk.to_vec());
            }
            Ok(())
        });
    downloaded.await?;
    let _ = sender.send(vec![]); // end of the archive
    drop(sender);
    let entries = unpack
        .await
        .map_err(|error| failed(error.to_string()))?
        .map_err(|error| failed(error.to_string()))?;
    session.terminal.note(&format!(
        "copied {}",
        pluralize(entries, "file", "files and directories")
    ));
    Ok(())
}

/// Returns a backup path as text, which the API requires. Names below that path may contain any bytes.
pub(super) fn utf8_path(path: &Path) -> Result<&str, Failure> {
    path.to_str().ok_or_else(|| {
        let directory = path.ancestors().find_map(Path::to_str).unwrap_or("/");
        Failure::usage(format!(
            "the path {} is not valid UTF-8",
            escape_control(&path.to_string_lossy())
        ))
        .hint(format!(
            "get its directory {} instead; the names in it are preserved",
            escape_control(directory)
        ))
    })
}
