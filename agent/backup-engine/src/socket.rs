//! Connects to the Unix sockets that the agent provides for a job.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::source::fd_path;

/// Connects through the directory's descriptor, because socket paths are limited to 107 bytes.
pub(crate) fn connect(path: &Path) -> io::Result<UnixStream> {
    let dir = File::open(path.parent().unwrap_or(Path::new("/")))?;
    UnixStream::connect(fd_path(&dir).join(path.file_name().unwrap_or_default()))
}
