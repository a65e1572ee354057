//! A minimal HTTP/1.1 router that balances requests over a weighted endpoint set, as an ingress does.
//!
//! Each request uses its own connection to one endpoint and is never retried. Any violation of the order "remove from
//! the set, drain, stop" therefore shows up as a counted failure.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum time to wait for a removed endpoint's requests before acknowledging the new set.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// Maximum request or response body size.
const BODY_MAX: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The allocation id.
    pub id: String,
    pub address: SocketAddr,
    pub weight: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointSet {
    pub generation: u64,
    pub endpoints: Vec<Endpoint>,
}

#[derive(Default)]
struct Table {
    set: EndpointSet,
    /// The current weight of each endpoint for smooth weighted round robin, as in nginx.
    current_weights: BTreeMap<String, i64>,
    /// In-flight requests by endpoint.
    in_flight: BTreeMap<String, u64>,
    served: BTreeMap<String, u64>,
    failed: Vec<String>,
    /// Traffic counters by endpoint, since the last `take_counts`.
    counts: BTreeMap<String, Counts>,
}

/// Traffic counters of one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    pub requests: u64,
    pub errors: u64,
    /// Latency histogram with buckets below 1 ms, 2 ms, 4 ms and so on.
    pub latency: Vec<u64>,
}

impl Counts {
    fn record(&mut self, took: Duration, failed: bool) {
        self.requests += 1;
        self.errors += u64::from(failed);
        let bucket = (u64::BITS - (took.as_millis() as u64).leading_zeros()).min(31) as usize;
        if self.latency.len() <= bucket {
            self.latency.resize(bucket + 1, 0);
        }
        self.latency[bucket] += 1;
    }
}

impl Table {
    /// Picks the next endpoint. Over any run of requests, each endpoint gets its weighted share to within one request.
    fn next(&mut self) -> Option<Endpoint> {
        let total: i64 = self.set.endpoints.iter().map(|e| i64::from(e.weight)).sum();
        for endpoint in &self.set.endpoints {
            *self.current_weights.entry(endpoint.id.clone()).or_default() +=
                i64::from(endpoint.weight);
        }
        let selected = self
            .set
            .endpoints
            .iter()
            .filter(|e| e.weight > 0)
            .max_by_key(|e| self.current_weights.get(&e.id).copied().unwrap_or(0))?
            .clone();
        *self.current_weights.entry(selected.id.clone()).or_default() -= total;
        Some(selected)
    }
}

/// A router that listens on its own port.
pub struct Router {
    pub address: SocketAddr,
    table: Arc<Mutex<Table>>,
    /// Notified whenever a request finishes.
    ended: watch::Sender<u64>,
    _tasks: JoinSet<()>,
}

impl Router {
    pub async fn start() -> anyhow::Result<Router> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let table = Arc::new(Mutex::new(Table::default()));
        let (ended, _) = watch::channel(0);
        let mut tasks = JoinSet::new();
        let accepting = Arc::clone(&table);
        let counting = ended.clone();
        tasks.spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let table = Arc::clone(&accepting);
                let ended = counting.clone();
                let service = service_fn(move |request| {
                    let table = Arc::clone(&table);
                    let ended = ended.clone();
                    async move { Ok::<_, Infallible>(route_request(&table, &ended, request).await) }
                });
                clients.spawn(async move {
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
                while clients.try_join_next().is_some() {}
            }
        });
        Ok(Router {
            address,
            table,
            ended,
            _tasks: tasks,
        })
    }

    /// Applies an endpoint set unless it is older than the current one. Waits until removed endpoints have no requests
    /// in flight, or for at most [`DRAIN_MAX`], and returns the generation to acknowledge.
    pub async fn apply(&self, set: EndpointSet) -> u64 {
        let removed: Vec<String> = {
            let mut table = self.table.lock();
            if set.generation < table.set.generation {
                return table.set.generation;
            }
            let is_active = |id: &String| set.endpoints.iter().any(|e| e.id == *id && e.weight > 0);
            let removed = table
                .in_flight
                .keys()
                .filter(|id| !is_active(id))
                .cloned()
                .collect();
            table.current_weights.retain(|id, _| is_active(id));
            table.set = set;
            removed
        };
        let mut ended = self.ended.subscribe();
        let drained = async {
            while removed.iter().any(|id| {
                self.table
                    .lock()
                    .in_flight
                    .get(id)
                    .is_some_and(|open| *open > 0)
            }) {
                if ended.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(DRAIN_MAX, drained).await;
        self.table.lock().set.generation
    }

    /// Returns and resets the traffic counters.
    pub fn take_counts(&self) -> BTreeMap<String, Counts> {
        std::mem::take(&mut self.table.lock().counts)
    }

    /// The number of answered requests by endpoint.
    pub fn served(&self) -> BTreeMap<String, u64> {
        self.table.lock().served.clone()
    }

    /// Descriptions of all failed requests.
    pub fn failed(&self) -> Vec<String> {
        self.table.lock().failed.clone()
    }
}

async fn route_request(
    table: &Mutex<Table>,
    ended: &watch::Sender<u64>,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let endpoint = {
        let mut table = table.lock();
        let Some(endpoint) = table.next() else {
            let generation = table.set.generation;
            table
                .failed
                .push(format!("generation {generation} has no endpoint"));
            return text_response(StatusCode::SERVICE_UNAVAILABLE, "no endpoint");
        };
        *table.in_flight.entry(endpoint.id.clone()).or_default() += 1;
        endpoint
    };
    let started_at = std::time::Instant::now();
    let result = forward(endpoint.address, request).await;
    let response = {
        let mut table = table.lock();
        let open = table.in_flight.entry(endpoint.id.clone()).or_default();
        *open = open.saturating_sub(1);
        let failed = result
            .as_ref()
            .map_or(true, |response| response.status().is_server_error());
        table
            .counts
            .entry(endpoint.id.clone())
            .or_default()
            .record(started_at.elapsed(), failed);
        match result {
            Ok(response) => {
                if response.status().is_server_error() {
                    table
                        .failed
                        .push(format!("{} answered {}", endpoint.id, response.status()));
                }
                *table.served.entry(endpoint.id).or_default() += 1;
                response
            }
            Err(error) => {
                table.failed.push(format!(
                    "{} at {}: {error:#}",
                    endpoint.id, endpoint.address
                ));
                text_response(StatusCode::BAD_GATEWAY, "the endpoint did not answer")
            }
        }
    };
    ended.send_modify(|n| *n += 1);
    response
}

async fn forward(
    address: SocketAddr,
    request: Request<Incoming>,
) -> anyhow::Result<Response<Full<Bytes>>> {
    let (mut parts, body) = request.into_parts();
    let body = http_body_util::Limited::new(body, BODY_MAX)
        .collect()
        .await
        .map_err(|e| anyhow::anyhow!(e))?
        .to_bytes();
    // One request per connection, so that a stale connection is never reused.
    parts.headers.insert(
        "connection",
        hyper::header::HeaderValue::from_static("close"),
    );
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let response = sender
        .send_request(Request::from_parts(parts, Full::new(body)))
        .await?;
    let (parts, body) = response.into_parts();
    let body = http_body_util::Limited::new(body, BODY_MAX)
        .collect()
        .await
        .map_err(|e| anyhow::anyhow!(e))?
        .to_bytes();
    connection.abort();
    Ok(Response::from_parts(parts, Full::new(body)))
}

fn text_response(status: StatusCode, text: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot;

    use super::*;

    /// Sends one request on a new connection.
    async fn get(address: SocketAddr) -> (u16, String) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut raw_response = String::new();
        stream.read_to_string(&mut raw_response).await.unwrap();
        let (head, body) = raw_response.split_once("\r\n\r\n").unwrap();
        (
            head.split(' ').nth(1).unwrap().parse().unwrap(),
            body.to_owned(),
        )
    }

    fn endpoint(id: &str, address: SocketAddr, weight: u32) -> Endpoint {
        Endpoint {
            id: id.into(),
            address,
            weight,
        }
    }

    /// Starts a server that responds with its name. The first response waits for `go`.
    async fn upstream(name: &'static str, mut go: Option<oneshot::Receiver<()>>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 1024];
                let _ = stream.read(&mut buffer).await;
                if let Some(go) = go.take() {
                    go.await.unwrap();
                }
                let raw_response = format!(
                    "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{name}",
                    name.len()
                );
                let _ = stream.write_all(raw_response.as_bytes()).await;
            }
        });
        address
    }

    #[test]
    fn each_endpoint_gets_its_share() {
        let nowhere: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let endpoints = vec![
            endpoint("old", nowhere, 95),
            endpoint("new", nowhere, 5),
            endpoint("off", nowhere, 0),
        ];
        let mut table = Table {
            set: EndpointSet {
                generation: 1,
                endpoints,
            },
            ..Table::default()
        };
        let mut shares = BTreeMap::<String, u64>::new();
        for _ in 0..1000 {
            *shares.entry(table.next().unwrap().id).or_default() += 1;
        }
        assert_eq!(
            shares,
            BTreeMap::from([("new".into(), 50), ("old".into(), 950)])
        );
    }

    #[tokio::test]
    async fn set_is_acknowledged_after_the_removed_endpoint_drains() {
        let (go, release_rx) = oneshot::channel();
        let slow = upstream("slow", Some(release_rx)).await;
        let quick = upstream("quick", None).await;
        let router = Arc::new(Router::start().await.unwrap());
        router
            .apply(EndpointSet {
                generation: 1,
                endpoints: vec![endpoint("slow", slow, 1)],
            })
            .await;
        let first = tokio::spawn(get(router.address));
        while !router.table.lock().in_flight.contains_key("slow") {
            assert!(
                !first.is_finished(),
                "the first request must wait for the slow endpoint"
            );
            tokio::task::yield_now().await;
        }
        let applying = tokio::spawn({
            let router = Arc::clone(&router);
            async move {
                router
                    .apply(EndpointSet {
                        generation: 2,
                        endpoints: vec![endpoint("quick", quick, 1)],
                    })
                    .await
            }
        });
        while router.table.lock().set.generation < 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(
            get(router.address).await.1,
            "quick",
            "new requests must use the new endpoint immediately"
        );
        assert!(
            !applying.is_finished(),
            "the set must not be acknowledged while a request is in flight"
        );
        go.send(()).unwrap();
        assert_eq!(applying.await.unwrap(), 2);
        assert_eq!(first.await.unwrap().1, "slow");
        assert_eq!(router.failed(), Vec::<String>::new());
        assert_eq!(
            router
                .apply(EndpointSet {
                    generation: 1,
                    endpoints: vec![]
                })
                .await,
            2,
            "an older set must be ignored"
        );
    }

    #[tokio::test]
    async fn failed_requests_are_recorded_and_not_retried() {
        let closed = TcpListener::bind("127.0.0.1:0")
            .await
            .unwrap()
            .local_addr()
            .unwrap();
        let router = Router::start().await.unwrap();
        assert_eq!(get(router.address).await.0, 503);
        router
            .apply(EndpointSet {
                generation: 1,
                endpoints: vec![endpoint("dead", closed, 1)],
            })
            .await;
        assert_eq!(get(router.address).await.0, 502);
        assert_eq!(router.failed().len(), 2);
    }
}
