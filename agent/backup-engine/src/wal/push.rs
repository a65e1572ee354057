//! Client that pushes a WAL file to the replica's agent for archiving. The server side is in the agent.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use optimus_common::wal::{LINE_MAX, WAL_CHUNK_MAX, WalOffer, WalResponse};
use sha2::{Digest as _, Sha256};

use super::data_dir::{CONTROL, system_identifier};
use super::seal;

/// Read and write timeout. The agent may have to wait for its disk.
const IO_TIMEOUT: Duration = Duration::from_secs(120);

/// Offers the file to the agent and sends it if the agent wants it. Returns the agent's final reply.
///
/// # Errors
/// Fails if the file cannot be read or the agent is unreachable.
pub fn push(socket: &Path, path: &Path) -> io::Result<WalResponse> {
    let with_path = |path: &Path, error: io::Error| {
        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
    };
    let mut file = File::open(path).map_err(|error| with_path(path, error))?;
    // The server passes `pg_wal/FILE`, relative to its data directory.
    let control = path
        .parent()
        .and_then(Path::parent)
        .unwrap_or(Path::new(""))
        .join(CONTROL);
    let control = fs::read(&control).map_err(|error| with_path(&control, error))?;
    let system = system_identifier(&control)
        .ok_or_else(|| io::Error::other("the server's pg_control is empty"))?;
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let (mut hash, mut bytes) = (Sha256::new(), 0);
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..length]);
        bytes += length as u64;
    }
    let sha256 = optimus_common::text::hex(&hash.finalize());
    let agent = UnixStream::connect(socket).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!(
                "cannot connect to the agent at {}: {error}",
                socket.display()
            ),
        )
    })?;
    agent.set_read_timeout(Some(IO_TIMEOUT))?;
    agent.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut reader = BufReader::new(agent.try_clone()?);
    let mut out = agent;
    let mut offer = serde_json::to_vec(&WalOffer {
        system,
        name,
        bytes,
        sha256,
    })?;
    offer.push(b'\n');
    out.write_all(&offer)?;
    let reply = read_reply(&mut reader)?;
    let WalResponse::Send { recipient } = reply else {
        return Ok(reply);
    };
    file.rewind()?;
    let mut chunk_writer = BufWriter::with_capacity(WAL_CHUNK_MAX, ChunkedWriter(out));
    seal(&recipient, &mut file, &mut chunk_writer)?;
    let ChunkedWriter(mut out) = chunk_writer
        .into_inner()
        .map_err(io::IntoInnerError::into_error)?;
    out.write_all(&0u32.to_le_bytes())?;
    read_reply(&mut reader)
}

fn read_reply(reader: &mut BufReader<UnixStream>) -> io::Result<WalResponse> {
    let mut line = String::new();
    reader.by_ref().take(LINE_MAX as u64).read_line(&mut line)?;
    if line.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the agent closed the connection unexpectedly",
        ));
    }
    Ok(serde_json::from_str(&line)?)
}

/// Writes length-prefixed chunks. A buffer in front of it keeps the chunks large.
struct ChunkedWriter(UnixStream);

impl Write for ChunkedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(WAL_CHUNK_MAX)];
        if !chunk.is_empty() {
            self.0.write_all(&(chunk.len() as u32).to_le_bytes())?; // at most `WAL_CHUNK_MAX`
            self.0.write_all(chunk)?;
        }
        Ok(chunk.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
