//! A test S3 server that verifies signatures and checksums, and a flaky proxy in front of it.
#![allow(dead_code)] // each binary that includes this file uses only a part of it

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use optimus_common::backup::{RepositoryConfig, RepositoryStorage, S3Credentials, S3Location};

use super::support::{PASSWORD, secret};

pub const KEY_ID: &str = "AKIDOPTIMUS";
pub const KEY: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
pub const BUCKET: &str = "backups";

pub fn access_key(id: &str, key: &str) -> S3Credentials {
    S3Credentials::Key {
        id: secret(id),
        secret: secret(key),
        token: None,
    }
}

pub struct Server {
    child: Child,
    address: Ipv4Addr,
    port: u16,
}

/// Returns the Python interpreter in which `scripts/setup test` installs the server's dependencies.
fn python() -> PathBuf {
    let cache = std::env::var_os("OPTIMUS_CACHE").or_else(|| {
        std::env::var_os("XDG_CACHE_HOME").map(|dir| Path::new(&dir).join("optimus").into())
    });
    let home = || Path::new(&std::env::var_os("HOME").unwrap_or_default()).join(".cache/optimus");
    cache
        .map_or_else(home, PathBuf::from)
        .join("tools/bin/python")
}

impl Server {
    pub fn new() -> Self {
        Server::listen(Ipv4Addr::LOCALHOST)
    }

    pub fn listen(address: Ipv4Addr) -> Self {
        let script = Path::new(env!("CARGO_MANIFEST_DIR"))
            .ancestors()
            .map(|dir| dir.join("agent/backup-engine/tests/engine/s3_server.py"));
        let script = script.into_iter().find(|path| path.exists()).unwrap();
        let mut command = Command::new(python());
        command
            .arg(script)
            .args([BUCKET, KEY_ID, KEY, &address.to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command
            .spawn()
            .expect("the Python environment must be installed (scripts/setup test)");
        let mut port = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut port)
            .unwrap();
        let port = port
            .trim()
            .parse()
            .expect("the S3 server must print its port");
        Server {
            child,
            address,
            port,
        }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}:{}", self.address, self.port)
    }

    /// Returns a repository on this server, reached through `endpoint`.
    pub fn config(&self, endpoint: String) -> RepositoryConfig {
        let location = S3Location {
            endpoint,
            region: "us-east-1".into(),
            bucket: BUCKET.into(),
            prefix: "optimus/shop/prod/".into(),
            credentials: access_key(KEY_ID, KEY),
        };
        RepositoryConfig::new(RepositoryStorage::S3(location), secret(PASSWORD))
    }

    /// Returns a repository whose keys are revoked partway through. Each `name` has its own keys.
    pub fn config_with_expiring_keys(&self, name: &str) -> RepositoryConfig {
        let mut config = self.config(self.endpoint());
        if let RepositoryStorage::S3(location) = &mut config.storage {
            location.credentials = access_key(&format!("{KEY_ID}-LEAVING-{name}"), KEY);
        }
        config
    }

    pub fn restic(&self, args: &[&str]) -> String {
        let mut restic = Command::new("restic");
        restic
            .env("RESTIC_PASSWORD", PASSWORD)
            .env("AWS_ACCESS_KEY_ID", KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", KEY);
        restic
            .args([
                "--no-cache",
                "-r",
                &format!("s3:{}/{BUCKET}/optimus/shop/prod", self.endpoint()),
            ])
            .args(args);
        let output = restic
            .output()
            .expect("restic is installed (scripts/setup test)");
        let text = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(output.status.success(), "{text}");
        text
    }

    /// Lists the bucket's objects, one per line with its checksum.
    pub fn objects(&self) -> String {
        let script = "import sys, boto3; endpoint, bucket, key_id, key = sys.argv[1:]; \
            s3 = boto3.client('s3', 'us-east-1', endpoint_url=endpoint, aws_access_key_id=key_id, aws_secret_access_key=key); \
            [print(item['Key'], item['ETag']) for item in s3.list_objects_v2(Bucket=bucket).get('Contents', [])]";
        let output = Command::new(python())
            .args(["-c", script, &self.endpoint(), BUCKET, KEY_ID, KEY])
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a proxy that injects a fault every few requests. Returns its endpoint and the fault counter.
    pub fn flaky_proxy(&self) -> (String, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let faults = Arc::new(AtomicUsize::new(0));
        let server = self.port;
        let count = faults.clone();
        // The thread ends with the process. No connections arrive after the test.
        std::thread::spawn(move || {
            for (n, client) in listener.incoming().enumerate() {
                let (Ok(client), count) = (client, count.clone()) else {
                    return;
                };
                std::thread::spawn(move || drop(proxy_request(client, server, n, &count)));
            }
        });
        (endpoint, faults)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Proxies one request and its response.
fn proxy_request(
    mut client: TcpStream,
    server: u16,
    n: usize,
    faults: &AtomicUsize,
) -> io::Result<()> {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        client.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    let text = String::from_utf8_lossy(&head).to_lowercase();
    let length = text
        .split("content-length: ")
        .nth(1)
        .and_then(|rest| rest.split("\r\n").next()?.parse().ok())
        .unwrap_or(0);
    let mut body = vec![0; length];
    client.read_exact(&mut body)?;
    let failed = || faults.fetch_add(1, Ordering::Relaxed);
    if n % 4 == 1 {
        failed();
        let body = "<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>";
        return write!(
            client,
            "HTTP/1.1 503 Slow Down\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
    }
    let mut server = TcpStream::connect(("127.0.0.1", server))?;
    // One request per connection.
    server.write_all(&head[..head.len() - 2])?;
    server.write_all(b"connection: close\r\n\r\n")?;
    if length > 1000 && n % 4 == 2 {
        failed();
        server.write_all(&body[..length / 2])?; // truncate the body
        return server.shutdown(Shutdown::Both);
    }
    if length > 1000 && n % 4 == 3 {
        failed();
        body[length / 2] ^= 1;
    }
    server.write_all(&body)?;
    let mut response = Vec::new();
    server.read_to_end(&mut response)?;
    if text.starts_with("get") && response.len() > 1000 && n % 4 == 3 {
        failed();
        response.truncate(response.len() / 2);
    }
    client.write_all(&response)
}
