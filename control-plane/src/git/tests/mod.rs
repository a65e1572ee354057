//! Tests with the real `git` program, and with stand-ins for the hosts that follow the vendors' documentation.
#![allow(clippy::unwrap_used)]

mod deliveries;
mod fetching;
mod host_api;
mod remotes;
mod work_tree;

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::{Git, Remote, RemoteUrl};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const TOKEN: &str = "token-of-the-test";

fn secret(text: &str) -> SecretValue {
    SecretValue::new(text.to_owned()).unwrap()
}

/// Returns a client that may connect to loopback addresses.
fn client() -> Git {
    optimus_host::tls::install_provider();
    Git::new(true)
}

#[derive(Debug, Clone)]
struct Request {
    /// The method and the target, such as `GET /api/v1/version`.
    line: String,
    /// Headers by lower-case name.
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

struct Response {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

impl Response {
    fn new(status: u16, body: impl ToString) -> Self {
        Response {
            status,
            headers: vec![],
            body: body.to_string().into_bytes(),
        }
    }

    fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }
}

/// An HTTP server on loopback that records its requests.
struct StandIn {
    origin: String,
    requests: Arc<Mutex<Vec<Request>>>,
    _task: AbortOnDropHandle<()>,
}

impl StandIn {
    async fn start(respond: impl Fn(&Request) -> Response + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let task = tokio::spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let Some(request) = read_request(&mut stream).await else {
                    continue;
                };
                let Response {
                    status,
                    headers,
                    body,
                } = respond(&request);
                recorded.lock().push(request);
                let headers = headers
                    .iter()
                    .map(|(name, value)| format!("{name}: {value}\r\n"))
                    .collect::<Vec<_>>()
                    .concat();
                let head = format!(
                    "HTTP/1.1 {status} Status\r\n{headers}content-length: {}\r\nconnection: close\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(&[head.into_bytes(), body].concat()).await; // the client may have stopped reading
            }
        });
        StandIn {
            origin,
            requests,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the repository `acme/shop` on this server, with [`TOKEN`].
    fn remote(&self, host: GitHostKind) -> Remote {
        let url = RemoteUrl::parse(&format!("{}/acme/shop.git", self.origin)).unwrap();
        Remote {
            token: Some(secret(TOKEN)),
            ..Remote::new(url, host)
        }
    }

    fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut *self.requests.lock())
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Option<Request> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream
            .read_line(&mut head)
            .await
            .ok()
            .filter(|read| *read > 0)?;
    }
    let line = head
        .lines()
        .next()?
        .trim_end_matches(" HTTP/1.1")
        .to_owned();
    let fields = head
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<String, String> = fields
        .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        .collect();
    let mut body = vec![
        0u8;
        headers
            .get("content-length")
            .map_or(0, |length| length.parse().unwrap())
    ];
    stream.read_exact(&mut body).await.ok()?;
    Some(Request {
        line,
        headers,
        body,
    })
}
