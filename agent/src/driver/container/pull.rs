//! Runs pulls and tracks their progress. A pull is aborted only when it stalls.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::auth::DockerCredentials;
use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use futures_util::StreamExt;
use optimus_common::env::Env;
use optimus_common::reason::Reason;
use optimus_common::spec::{Container, PULL_DURATION_MAX};
use optimus_common::time::Span;
use optimus_common::units::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::engine::{Engine, EngineError};
use super::login;

/// Maximum number of concurrent pulls.
const PULLS_MAX: usize = 3;
/// Maximum number of layers whose progress is tracked.
const LAYERS_MAX: usize = 1000;
/// The longest interval between checks of a pull. Each check can change a replica's status, which is a replicated write.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Failure of a pull. The diagnosis rules of the control plane recognise these messages.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("timed out after {timeout} without progress (`container.pull_timeout`); {received}")]
    Stalled { timeout: Span, received: String },
    #[error("the pull was still running after {PULL_DURATION_MAX}")]
    TooLong,
    #[error(
        "{registry} limits pulls, and counts anonymous ones by the node's address; log in with `container.auth_secret`, or with \
         `container.registries` in node.toml ({message})"
    )]
    RateLimited { registry: String, message: String },
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The pulls of this node.
pub struct Pulls {
    env: Env,
    permits: Semaphore,
    /// The pulls in progress, by image reference. The caller runs only one for each reference.
    active: Mutex<BTreeMap<String, Progress>>,
}

/// Removes a pull from the active ones when it ends or is cancelled.
struct Registration<'a> {
    pulls: &'a Pulls,
    image: &'a str,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.pulls.active.lock().remove(self.image);
    }
}

#[derive(Debug, Default)]
struct Progress {
    layers: BTreeMap<String, Layer>,
    has_permit: bool,
    /// The monotonic time of the last advance.
    advanced_at: Duration,
    /// The value of `advanced_at` at the last check.
    checked_advance: Duration,
    /// The number of checks that found an advance.
    advances: u64,
    /// The state at the last check.
    reported: Option<Reason>,
}

#[derive(Debug, Default, Clone, PartialEq)]
struct Layer {
    status: String,
    /// The position within the present status, in bytes or in seconds.
    position: i64,
    downloaded: u64,
    size: u64,
}

impl Pulls {
    pub fn new(env: Env) -> Self {
        Pulls {
            env,
            permits: Semaphore::new(PULLS_MAX),
            active: Mutex::default(),
        }
    }

    /// Returns the status of a replica that waits for the pull of `image`. A pull that ends quickly never has one.
    pub fn status(&self, image: &str) -> Option<Reason> {
        self.active.lock().get(image)?.reported.clone()
    }

    pub async fn run(
        &self,
        engine: &Engine,
        container: &Container,
        credentials: Option<DockerCredentials>,
    ) -> Result<(), PullError> {
        let image = container.image.as_str();
        let progress = Progress {
            advanced_at: self.env.clock.monotonic(),
            ..Progress::default()
        };
        self.active.lock().insert(image.to_owned(), progress);
        let _registration = Registration { pulls: self, image };
        // Dropping the request makes the engine cancel the pull.
        tokio::select! {
            biased;
            done = self.download(engine, image, credentials) => done.map_err(|error| explain(image, error)),
            error = self.until_stalled(image, container.pull_timeout) => Err(error),
        }
    }

    async fn download(
        &self,
        engine: &Engine,
        image: &str,
        credentials: Option<DockerCredentials>,
    ) -> Result<(), EngineError> {
        let _permit = self.permits.acquire().await;
        self.update(image, |progress, now| {
            progress.has_permit = true;
            progress.advanced_at = now;
        });
        tracing::info!(image, "pulling image");
        let (repository, tag) = login::repository_and_tag(image);
        let options = CreateImageOptionsBuilder::default()
            .from_image(repository)
            .tag(tag)
            .build();
        let docker = engine.connection()?.docker;
        let mut steps = std::pin::pin!(docker.create_image(Some(options), None, credentials));
        while let Some(step) = steps.next().await {
            let step = step.map_err(|error| engine.classify_error(error))?;
            self.update(image, |progress, now| progress.observe(step, now));
        }
        Ok(())
    }

    fn update(&self, image: &str, change: impl FnOnce(&mut Progress, Duration)) {
        if let Some(progress) = self.active.lock().get_mut(image) {
            change(progress, self.env.clock.monotonic());
        }
    }

    async fn until_stalled(&self, image: &str, timeout: Span) -> PullError {
        let clock = &self.env.clock;
        let interval = (timeout.as_duration() / 4).min(CHECK_INTERVAL_MAX);
        let ends_at = clock.monotonic() + PULL_DURATION_MAX.as_duration();
        while clock.monotonic() < ends_at {
            clock.sleep(interval).await;
            if let Err(error) = self.check(image, timeout) {
                return error;
            }
        }
        PullError::TooLong
    }

    fn check(&self, image: &str, timeout: Span) -> Result<(), PullError> {
        let mut active = self.active.lock();
        let node_advanced_at = active.values().map(|pull| pull.advanced_at).max();
        let Some(progress) = active.get_mut(image) else {
            return Ok(());
        };
        progress.check(node_advanced_at.unwrap_or_default());
        let idle = self
            .env
            .clock
            .monotonic()
            .saturating_sub(progress.advanced_at);
        let received = progress.describe();
        if idle >= timeout.as_duration() {
            return Err(PullError::Stalled { timeout, received });
        }
        tracing::info!(image, progress = received, "still pulling image");
        Ok(())
    }
}

impl Progress {
    /// Applies a message of the engine. Engines repeat a layer's state, so only a change counts as an advance.
    fn observe(&mut self, step: CreateImageInfo, now: Duration) {
        let Some(id) = step.id else { return };
        if self.layers.len() >= LAYERS_MAX && !self.layers.contains_key(&id) {
            return;
        }
        let layer = self.layers.entry(id).or_default();
        let before = layer.clone();
        let detail = step.progress_detail.unwrap_or_default();
        layer.status = step.status.unwrap_or_default();
        layer.position = detail.current.unwrap_or(0);
        match layer.status.as_str() {
            "Downloading" => {
                layer.downloaded = layer.position.max(0).unsigned_abs();
                layer.size = detail.total.unwrap_or(0).max(0).unsigned_abs();
            }
            "Download complete" => layer.downloaded = layer.size,
            _ => {}
        }
        if *layer != before {
            self.advanced_at = now;
        }
    }

    /// Returns whether the pull is queued behind others, in the agent or in the engine.
    fn is_queued(&self) -> bool {
        let has = |statuses: [&str; 2]| {
            let mut layers = self.layers.values();
            layers.any(|layer| statuses.contains(&layer.status.as_str()))
        };
        !self.has_permit
            || (has(["Waiting", "Pulling fs layer"]) && !has(["Downloading", "Extracting"]))
    }

    /// Updates the reported state. A queued pull advances whenever any pull of the node does.
    fn check(&mut self, node_advanced_at: Duration) {
        if self.is_queued() {
            self.advanced_at = self.advanced_at.max(node_advanced_at);
        }
        self.advances += u64::from(self.advanced_at != self.checked_advance);
        self.checked_advance = self.advanced_at;
        let (downloaded, total) = self.totals();
        // A deployment waits for as long as this changes. One byte for each advance covers queueing and unpacking.
        let done = Bytes(downloaded.0.saturating_add(self.advances));
        self.reported = Some(Reason::Fetching { done, total });
    }

    /// Returns the bytes downloaded, and the size of the layers whose download has begun.
    fn totals(&self) -> (Bytes, Bytes) {
        let sum = |value: fn(&Layer) -> u64| {
            Bytes(self.layers.values().map(value).fold(0, u64::saturating_add))
        };
        (sum(|layer| layer.downloaded), sum(|layer| layer.size))
    }

    fn describe(&self) -> String {
        match self.totals() {
            (Bytes(0), _) => "no data received".to_owned(),
            (downloaded, total) => format!("received {} of {}", downloaded.human(), total.human()),
        }
    }
}

/// Recognises a registry's rate limit, whose own message does not say where Optimus takes a login from.
fn explain(image: &str, error: EngineError) -> PullError {
    let message = error.to_string();
    let words = message.to_lowercase().replace(' ', "");
    if !words.contains("toomanyrequests") {
        return error.into();
    }
    PullError::RateLimited {
        registry: login::registry_of(image).to_owned(),
        message,
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::*;

    fn step(status: &str, current: i64) -> CreateImageInfo {
        CreateImageInfo {
            id: Some("layer".into()),
            status: Some(status.into()),
            progress_detail: Some(ProgressDetail {
                current: Some(current),
                total: Some(100),
            }),
            ..CreateImageInfo::default()
        }
    }

    #[test]
    fn pull_advances_while_it_downloads_unpacks_or_is_queued_behind_another() {
        let mut progress = Progress {
            has_permit: true,
            ..Progress::default()
        };
        let steps = [
            ("Waiting", 0, true),
            ("Waiting", 0, true),
            ("Downloading", 10, true),
            ("Downloading", 10, false),
            ("Downloading", 100, true),
            ("Extracting", 1, true),
            ("Extracting", 2, true),
            ("Extracting", 2, false),
        ];
        for ((status, current, advances), second) in steps.into_iter().zip(1..) {
            let now = Duration::from_secs(second);
            let before = progress.reported.clone();
            progress.observe(step(status, current), now);
            progress.check(now); // another pull advances all the time
            assert_eq!(
                (progress.advanced_at == now, progress.reported != before),
                (advances, advances),
                "second {second}"
            );
        }
    }

    #[test]
    fn rate_limit_names_the_settings_for_a_login() {
        let explained = |message: &str| {
            let error = EngineError::Refused {
                status: 500,
                message: message.into(),
            };
            explain("nginx", error).to_string()
        };
        for message in ["toomanyrequests: limit reached", "429 Too Many Requests"] {
            let text = explained(message);
            assert!(
                text.starts_with("docker.io limits pulls") && text.contains("container.registries"),
                "{text}"
            );
        }
        assert_eq!(explained("manifest unknown"), "manifest unknown");
    }
}
