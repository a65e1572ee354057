//! Answers the requests for `ingress.uploads` on the node that has the volume.
//!
//! The ingress treats a volume like a port of the replica. So these requests pass the same login and limits as all others,
//! and use the same tunnels. Only the last hop differs: it ends in this process, at the [`FileServer`].

use std::convert::Infallible;
use std::error::Error;
use std::path::PathBuf;

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;

/// The number of bytes that a connection buffers in each direction.
const BUFFER_SIZE: usize = 64 << 10;

/// Sends the files of volumes. The program that runs the proxy supplies the code, which is that of `optimus serve`.
pub struct FileServer(Box<dyn Fn(DuplexStream, PathBuf) + Send + Sync>);

impl FileServer {
    /// `respond` gets a volume's directory, and a request whose path is relative to it.
    pub fn new<R, F, B>(respond: R) -> Self
    where
        R: Fn(PathBuf, Request<()>) -> F + Copy + Send + Sync + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        FileServer(Box::new(move |stream: DuplexStream, dir: PathBuf| {
            let service = service_fn(move |request: Request<Incoming>| {
                let response = respond(dir.clone(), request.map(drop));
                async move { Ok::<_, Infallible>(response.await) }
            });
            // The task ends when the ingress closes the connection, which its pool does after an idle time.
            let connection = http1::Builder::new()
                .header_read_timeout(None)
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }))
    }

    /// Opens an HTTP/1.1 connection to the files in `dir`.
    pub(crate) fn connect(&self, dir: PathBuf) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_SIZE);
        (self.0)(server, dir);
        client
    }
}
