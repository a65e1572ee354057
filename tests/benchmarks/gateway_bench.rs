//! The load generator for `scripts/bench stream` and `scripts/bench api`. It opens thousands of WebSocket subscriptions
//! to one server, or sends requests at a fixed rate. It prints one JSON object per line. All times are measured at the
//! client.
//!
//! ```text
//! optimus-gateway-bench stream CONTEXT CHANNEL CLIENTS ROUNDS PATH BODY BODY   # posts the two bodies to PATH alternately
//! optimus-gateway-bench load CONTEXT RATE SECONDS                              # reads one `RequestKind` per line from stdin
//! ```
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use optimus_tests::stream_client::StreamAccess;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

/// Maximum number of streams that open concurrently. A larger burst would not reflect a real fleet.
const MAX_CONCURRENT_OPENS: usize = 64;
/// Timeout for a change to reach all clients.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(serde::Deserialize)]
struct Context {
    url: String,
    ca_pem: String,
    token: String,
}

fn main() -> anyhow::Result<()> {
    optimus_host::tls::install_provider();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (["stream", context, rest @ ..] | ["load", context, rest @ ..]) = &args[..] else {
        bail!("say `stream` or `load`, and a context")
    };
    let context: Context = serde_json::from_slice(&std::fs::read(context)?)
        .context("the context is not understood")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        match (args[0], rest) {
            ("stream", [channel, clients, rounds, path, bodies @ ..]) => {
                stream(
                    &context,
                    channel,
                    clients.parse()?,
                    rounds.parse()?,
                    path,
                    bodies,
                )
                .await
            }
            ("load", [rate, seconds]) => load(&context, rate.parse()?, seconds.parse()?).await,
            _ => bail!("too few arguments, or too many"),
        }
    })
}

fn client(context: &Context) -> anyhow::Result<reqwest::Client> {
    let ca = reqwest::Certificate::from_pem_bundle(context.ca_pem.as_bytes())?;
    Ok(reqwest::Client::builder()
        .tls_certs_only(ca)
        .no_proxy()
        .http1_only()
        .build()?)
}

/// Arrival times of one change at all clients.
struct Round {
    began: Instant,
    /// Nanoseconds after `began`.
    arrived: Vec<AtomicU64>,
    count: AtomicUsize,
}

async fn stream(
    context: &Context,
    channel: &str,
    clients: usize,
    rounds: usize,
    path: &str,
    bodies: &[&str],
) -> anyhow::Result<()> {
    let address: SocketAddr = context.url.trim_start_matches("https://").parse()?;
    let access = StreamAccess::new(&context.ca_pem, &context.token)?;
    let round: Arc<Mutex<Option<Arc<Round>>>> = Arc::default();
    let opening = Arc::new(Semaphore::new(MAX_CONCURRENT_OPENS));
    let ready = Arc::new(AtomicUsize::new(0));
    let began = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..clients {
        let access = access.clone();
        let opening = opening.clone();
        let ready = ready.clone();
        let round = round.clone();
        let subscribe = json!({"type": "sub", "channel": channel, "since": "now"});
        tasks.spawn(async move {
            let permit = opening.acquire_owned().await?;
            let mut stream = access.open(address).await?;
            stream.send_json(&subscribe).await?;
            let said = stream.text().await?;
            ensure!(said.contains(r#""subscribed""#), "{said}");
            ready.fetch_add(1, Ordering::Relaxed);
            drop(permit);
            loop {
                let text = stream.text().await?;
                if text.starts_with(r#"{"type":"ev""#)
                    && let Some(round) = &*round.lock().await
                {
                    let slot = round.count.fetch_add(1, Ordering::Relaxed);
                    if let Some(slot) = round.arrived.get(slot) {
                        slot.store(round.began.elapsed().as_nanos() as u64, Ordering::Relaxed);
                    }
                }
            }
            #[allow(unreachable_code)]
            anyhow::Ok(())
        });
    }
    while ready.load(Ordering::Relaxed) < clients {
        if let Some(ended) = tasks.try_join_next() {
            ended??;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!(
        "{}",
        json!({"what": "open", "clients": clients, "seconds": began.elapsed().as_secs_f64()})
    );
    let http = client(context)?;
    for n in 0..rounds {
        let body = bodies[n % bodies.len()].to_owned();
        let arrived = (0..clients).map(|_| AtomicU64::new(0)).collect();
        let next = Arc::new(Round {
            began: Instant::now(),
            arrived,
            count: AtomicUsize::new(0),
        });
        *round.lock().await = Some(next.clone());
        let url = format!("{}{path}", context.url);
        let response = http
            .post(url)
            .bearer_auth(&context.token)
            .header("content-type", "application/json")
            .body(body)
            .send()
            .await?;
        let response_time = next.began.elapsed();
        ensure!(response.status().is_success(), "{}", response.text().await?);
        while next.count.load(Ordering::Relaxed) < clients {
            ensure!(
                next.began.elapsed() < DELIVERY_TIMEOUT,
                "only {} of {clients} heard of it",
                next.count.load(Ordering::Relaxed)
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let mut times: Vec<u64> = next
            .arrived
            .iter()
            .map(|at| at.load(Ordering::Relaxed))
            .collect();
        times.sort_unstable();
        let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize] as f64 / 1e9;
        println!(
            "{}",
            json!({"what": "change", "answered": response_time.as_secs_f64(), "p50": at(0.5), "p99": at(0.99), "last": at(1.0)})
        );
        // Let follow-up events of this change, such as deployment progress, finish.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("{}", json!({"what": "done"}));
    // Stay connected until the caller has measured the server's memory.
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    Ok(())
}

/// One kind of request, read from a line of standard input.
#[derive(serde::Deserialize)]
struct RequestKind {
    /// The label of this request kind in the output.
    what: String,
    method: String,
    /// Request paths, used round-robin.
    paths: Vec<String>,
    /// Request bodies, used round-robin. If empty, requests have no body.
    #[serde(default)]
    bodies: Vec<Value>,
    /// The weight of this kind relative to the others.
    share: usize,
}

/// Generates open-loop load: requests start on a fixed schedule even if earlier ones are pending, so slow responses
/// count in full.
async fn load(context: &Context, rate: f64, seconds: f64) -> anyhow::Result<()> {
    let kinds: Vec<RequestKind> = std::io::stdin()
        .lines()
        .map(|line| anyhow::Ok(serde_json::from_str(&line?)?))
        .collect::<Result<_, _>>()?;
    // Spread each kind evenly over the cycle: request n of `share` is due in the middle of the n-th interval.
    let mut schedule: Vec<(f64, usize)> = Vec::new();
    for (kind, RequestKind { share, .. }) in kinds.iter().enumerate() {
        schedule.extend((0..*share).map(|n| ((n as f64 + 0.5) / *share as f64, kind)));
    }
    schedule.sort_by(|a, b| a.0.total_cmp(&b.0));
    ensure!(!schedule.is_empty(), "nothing to ask for");
    let http = client(context)?;
    let began = Instant::now() + Duration::from_millis(100);
    // The first second opens the connections and is not measured.
    let uncounted = rate as usize;
    let total = (rate * (seconds + 1.0)) as usize;
    let mut tasks = tokio::task::JoinSet::new();
    let mut sent_per_kind = vec![0; kinds.len()];
    for n in 0..total {
        let due = began + Duration::from_secs_f64(n as f64 / rate);
        tokio::time::sleep_until(due).await;
        let kind = schedule[n % schedule.len()].1;
        let RequestKind {
            method,
            paths,
            bodies,
            ..
        } = &kinds[kind];
        let turn = sent_per_kind[kind];
        sent_per_kind[kind] += 1;
        let url = format!("{}{}", context.url, paths[turn % paths.len()]);
        let mut request = http
            .request(method.parse()?, url)
            .bearer_auth(&context.token);
        if !bodies.is_empty() {
            // Each path cycles through the bodies.
            request = request.json(&bodies[turn / paths.len() % bodies.len()]);
        }
        tasks.spawn(async move {
            let response = async {
                let response = request.send().await?;
                let status = response.status();
                let body = response.text().await?;
                ensure!(status.is_success(), "{status}: {body}");
                anyhow::Ok(())
            };
            let outcome = response.await;
            (
                n >= uncounted,
                kind,
                due.elapsed().as_micros() as u64,
                outcome,
            )
        });
    }
    let mut times: Vec<Vec<u64>> = vec![Vec::new(); kinds.len()];
    let mut failures = 0;
    while let Some(done) = tasks.join_next().await {
        let (is_measured, kind, took, outcome) = done?;
        if let Err(error) = outcome {
            if failures == 0 {
                eprintln!("{}: {error:#}", kinds[kind].what);
            }
            failures += 1;
        }
        if is_measured {
            times[kind].push(took);
        }
    }
    let all = times.concat();
    for (what, mut took) in kinds
        .iter()
        .map(|kind| kind.what.as_str())
        .zip(times)
        .chain([("all", all)])
    {
        took.sort_unstable();
        let at = |share: f64| {
            took.get((took.len().saturating_sub(1) as f64 * share) as usize)
                .map_or(0.0, |us| *us as f64 / 1e3)
        };
        println!(
            "{}",
            json!({"what": what, "requests": took.len(), "p50_ms": at(0.5), "p99_ms": at(0.99), "max_ms": at(1.0)})
        );
    }
    println!("{}", json!({"what": "failures", "requests": failures}));
    Ok(())
}
