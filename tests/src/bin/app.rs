//! An HTTP/1.1 server that the ingress tests deploy. It keeps connections alive, and echoes WebSocket messages.
//!
//! A response is `APP_VERSION`, a space and the request body. `APP_DELAY_MS` delays it, and `APP_ERROR_EVERY=N` fails
//! every Nth one. The server exits immediately on a stop signal, so any request still in flight fails.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_tungstenite::tungstenite::WebSocket;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

/// The listen backlog. It holds the burst of requests that the ingress releases after a stop-first update.
const BACKLOG: i32 = 4096;

struct App {
    version: String,
    delay: Duration,
    error_every: Option<u64>,
    requests: AtomicU64,
}

fn main() -> io::Result<()> {
    let var = |name: &str| std::env::var(name).unwrap_or_default();
    let app = App {
        version: var("APP_VERSION"),
        delay: Duration::from_millis(var("APP_DELAY_MS").parse().unwrap_or(0)),
        error_every: var("APP_ERROR_EVERY").parse().ok(),
        requests: AtomicU64::new(0),
    };
    optimus_host::open_files::raise_limit();
    let listener = TcpListener::bind((
        "0.0.0.0",
        var("PORT").parse::<u16>().expect("PORT is a port"),
    ))?;
    rustix::net::listen(&listener, BACKLOG)?;
    println!("{} listens on {}", app.version, listener.local_addr()?);
    std::thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(|| app.serve(stream));
        }
    });
    Ok(())
}

impl App {
    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(&stream);
        let mut writer = &stream;
        loop {
            let head: Vec<String> = (&mut reader)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let Some(request_line) = head.first() else {
                return Ok(());
            };
            if let Some(key) = header(&head, "sec-websocket-key") {
                return echo_messages(&stream, key);
            }
            let length = header(&head, "content-length")
                .and_then(|length| length.parse().ok())
                .unwrap_or(0);
            let mut body = format!("{} ", self.version);
            (&mut reader).take(length).read_to_string(&mut body)?;
            let status = if request_line.contains("/healthz") {
                "200 OK"
            } else {
                self.handle()
            };
            writer.write_all(
                format!(
                    "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                )
                .as_bytes(),
            )?;
            if header(&head, "connection").is_some_and(|value| value.eq_ignore_ascii_case("close"))
            {
                return Ok(());
            }
        }
    }

    /// Simulates the work of a request, and returns the status.
    fn handle(&self) -> &'static str {
        std::thread::sleep(self.delay);
        let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
        if self
            .error_every
            .is_some_and(|every| number.is_multiple_of(every))
        {
            "500 Internal Server Error"
        } else {
            "200 OK"
        }
    }
}

fn header<'a>(head: &'a [String], name: &str) -> Option<&'a str> {
    head.iter()
        .filter_map(|line| line.split_once(':'))
        .find(|(found, _)| found.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
}

fn echo_messages(mut stream: &TcpStream, key: &str) -> io::Result<()> {
    let accept = derive_accept_key(key.as_bytes());
    let head = format!(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: {accept}\r\n\r\n"
    );
    stream.write_all(head.as_bytes())?;
    let mut socket = WebSocket::from_raw_socket(stream, Role::Server, None);
    loop {
        let message = socket.read().map_err(io::Error::other)?;
        if message.is_text() {
            socket.send(message).map_err(io::Error::other)?;
        }
    }
}
