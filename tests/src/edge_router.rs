//! A test router in front of a real cluster. It watches the endpoint sets and acknowledges those it has applied
//! (`docs/reference/endpoints.md`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::api_client::ApiClient;
use crate::router::{Counts, Endpoint, EndpointSet, Router};

/// Timeout of the long poll for endpoint changes.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum interval between acknowledgements, which also carry the traffic counters.
const ACK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The router's view of one workload's endpoints.
#[derive(Debug, Clone, Default)]
pub struct EndpointView {
    pub set: EndpointSet,
    /// Each endpoint's release.
    pub releases: BTreeMap<String, u64>,
    /// Each endpoint's name, such as `web-0`.
    pub names: BTreeMap<String, String>,
    /// When the set was received.
    pub at: Option<Instant>,
}

/// Watches the endpoint sets of all workloads, and runs a [`Router`] for each selected workload.
pub struct EdgeRouter {
    routers: BTreeMap<String, Arc<Router>>,
    views: watch::Receiver<BTreeMap<String, EndpointView>>,
    /// The last acknowledged index, and when it was acknowledged.
    acked: watch::Receiver<(u64, Option<Instant>)>,
    /// While true, applied sets are not acknowledged.
    withhold: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

impl EdgeRouter {
    /// Starts a router called `name` in front of the given workloads.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub async fn start(
        api: ApiClient,
        name: &str,
        workloads: &[&str],
    ) -> anyhow::Result<EdgeRouter> {
        let mut routers = BTreeMap::new();
        for workload in workloads {
            routers.insert((*workload).to_owned(), Arc::new(Router::start().await?));
        }
        let (views_tx, views_rx) = watch::channel(BTreeMap::new());
        let (ack, acked) = watch::channel((0, None));
        let (withhold_tx, withhold_rx) = watch::channel(false);
        let (applied_tx, applied_rx) = watch::channel(0);
        let mut tasks = JoinSet::new();
        tasks.spawn(
            EndpointWatcher {
                api: api.clone(),
                routers: routers.clone(),
                views: views_tx,
                applied: applied_tx,
            }
            .run(),
        );
        tasks.spawn(
            AckSender {
                api,
                name: name.to_owned(),
                routers: routers.clone(),
                applied: applied_rx,
                ack,
                withhold: withhold_rx,
                acks: 0,
            }
            .run(),
        );
        Ok(EdgeRouter {
            routers,
            views: views_rx,
            acked,
            withhold: withhold_tx,
            _tasks: tasks,
        })
    }

    /// The router in front of a workload.
    pub fn router(&self, workload: &str) -> &Arc<Router> {
        &self.routers[workload]
    }

    /// Returns the current view of a workload's endpoints.
    pub fn endpoints(&self, workload: &str) -> EndpointView {
        self.views
            .borrow()
            .get(workload)
            .cloned()
            .unwrap_or_default()
    }

    /// The last acknowledged index, and when it was acknowledged.
    pub fn acked(&self) -> (u64, Option<Instant>) {
        *self.acked.borrow()
    }

    /// Withholds acknowledgements while `enabled` is true. Endpoint sets are still applied.
    pub fn withhold_acks(&self, enabled: bool) {
        self.withhold.send_replace(enabled);
    }
}

/// The task that long-polls the endpoint sets and applies them.
struct EndpointWatcher {
    api: ApiClient,
    routers: BTreeMap<String, Arc<Router>>,
    views: watch::Sender<BTreeMap<String, EndpointView>>,
    /// The last applied index.
    applied: watch::Sender<u64>,
}

impl EndpointWatcher {
    async fn run(self) {
        loop {
            if self.poll_once().await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await; // the server is unavailable; retry
            }
        }
    }

    async fn poll_once(&self) -> anyhow::Result<()> {
        let before = *self.applied.borrow();
        let wait = if before == 0 {
            String::new()
        } else {
            format!("&index={before}&wait={}s", POLL_TIMEOUT.as_secs())
        };
        let response = self
            .api
            .get(
                0,
                &format!("/v1/endpoints?page_size=1000{wait}"),
                POLL_TIMEOUT + Duration::from_secs(5),
            )
            .await?;
        anyhow::ensure!(
            response.is_success(),
            "{}: {}",
            response.status,
            response.body
        );
        let index = response.body["index"].as_u64().context("an index")?;
        let mut all = BTreeMap::new();
        for item in response.body["items"].as_array().context("items")? {
            let (workload, view) =
                parse(item).with_context(|| format!("not an endpoint set: {item}"))?;
            all.insert(workload, view);
        }
        let mut applying = JoinSet::new();
        for (workload, router) in &self.routers {
            let set = all
                .get(workload)
                .map(|view: &EndpointView| view.set.clone())
                .unwrap_or_default();
            let router = Arc::clone(router);
            applying.spawn(async move { router.apply(set).await });
        }
        // A set is visible as soon as new requests use it. It counts as applied once requests to removed endpoints have
        // finished.
        self.views.send_replace(all);
        while applying.join_next().await.is_some() {}
        self.applied.send_replace(index);
        Ok(())
    }
}

/// The task that acknowledges applied endpoint sets.
struct AckSender {
    api: ApiClient,
    name: String,
    routers: BTreeMap<String, Arc<Router>>,
    applied: watch::Receiver<u64>,
    ack: watch::Sender<(u64, Option<Instant>)>,
    withhold: watch::Receiver<bool>,
    acks: u64,
}

impl AckSender {
    async fn run(mut self) {
        // Acknowledge every change, and periodically to report the traffic counters.
        while !matches!(
            tokio::time::timeout(ACK_INTERVAL, self.applied.changed()).await,
            Ok(Err(_))
        ) {
            while let Err(error) = self.send_ack().await {
                eprintln!(
                    "{} could not say what it has taken on: {error:#}",
                    self.name
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn send_ack(&mut self) -> anyhow::Result<()> {
        self.withhold.wait_for(|withheld| !withheld).await?;
        let index = *self.applied.borrow_and_update();
        self.acks += 1;
        let counts = self
            .routers
            .values()
            .flat_map(|router| router.take_counts());
        let traffic: Vec<Value> = counts
            .map(|(alloc, Counts { requests, errors, latency })| {
                json!({ "alloc": alloc, "requests": requests, "errors": errors, "latency": latency })
            })
            .collect();
        let body = json!({ "router": self.name, "generation": index, "traffic": traffic });
        let key = format!("{}-{}", self.name, self.acks);
        let response = self
            .api
            .post(0, "/v1/endpoints/acks", &key, &body, POLL_TIMEOUT)
            .await?;
        anyhow::ensure!(
            response.is_success(),
            "{}: {}",
            response.status,
            response.body
        );
        self.ack.send_replace((index, Some(Instant::now())));
        Ok(())
    }
}

fn parse(item: &Value) -> Option<(String, EndpointView)> {
    let workload = item["workload"].as_str()?.to_owned();
    let set = EndpointSet {
        generation: item["generation"].as_u64()?,
        endpoints: vec![],
    };
    let mut view = EndpointView {
        set,
        at: Some(Instant::now()),
        ..EndpointView::default()
    };
    for endpoint in item["endpoints"].as_array()? {
        let id = endpoint["alloc"].as_str()?.to_owned();
        let port = endpoint["ports"].as_object()?.values().next()?.as_u64()?;
        let address: SocketAddr = format!("{}:{port}", endpoint["address"].as_str()?)
            .parse()
            .ok()?;
        view.releases
            .insert(id.clone(), endpoint["release"].as_u64()?);
        view.names
            .insert(id.clone(), endpoint["name"].as_str()?.to_owned());
        view.set.endpoints.push(Endpoint {
            id,
            address,
            weight: u32::try_from(endpoint["weight"].as_u64()?).ok()?,
        });
    }
    Some((workload, view))
}
