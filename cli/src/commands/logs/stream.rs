//! Reads and follows the log streams of workloads.

use std::collections::BTreeSet;
use std::time::Duration;

use optimus_api_types::v1::{LogRecord, Page};
use optimus_common::WorkloadKey;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::printer::Printer;
use crate::client::log_resume::LogResume;
use crate::client::{Client, JsonLines, Session, target};
use crate::project::Scope;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::now;

/// Maximum number of workloads read at once.
const WORKLOADS_MAX: usize = 32;
/// Maximum number of lines queued between the readers and the printer.
const QUEUE_MAX: usize = 1024;
/// Delay before an interrupted stream is reopened, and how long to keep trying.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Log query for one workload.
#[derive(Clone)]
pub struct LogQuery {
    pub key: WorkloadKey,
    pub release: Option<u64>,
    pub replica: Option<String>,
    pub tail: Option<u32>,
    pub since: Option<String>,
    pub grep: Option<String>,
    pub follow: bool,
    pub access: bool,
}

impl LogQuery {
    fn query(&self) -> Vec<(&'static str, String)> {
        let mut query = Vec::new();
        let LogQuery {
            key: _,
            release,
            replica,
            tail,
            since,
            grep,
            follow,
            access,
        } = self;
        query.extend(access.then(|| ("access", "true".to_owned())));
        query.extend(follow.then(|| ("follow", "true".to_owned())));
        query.extend(release.map(|release| ("release", release.to_string())));
        query.extend(tail.map(|tail| ("tail", tail.to_string())));
        query.extend(since.clone().map(|since| ("since", since)));
        query.extend(replica.clone().map(|replica| ("replica", replica)));
        query.extend(grep.clone().map(|grep| ("grep", grep)));
        query
    }

    async fn open(&self, client: &Client) -> Result<JsonLines, Failure> {
        client
            .stream(
                &format!("{}/logs", target::path(&self.key)),
                &self.query(),
                &format!("cannot read the logs of {}", self.key),
            )
            .await
    }
}

/// Returns the workloads in `scope`.
///
/// # Errors
/// Exit code 3 if there are none, or 2 if there are more than [`WORKLOADS_MAX`].
pub async fn list_workloads(session: &Session, scope: &Scope) -> Result<Vec<WorkloadKey>, Failure> {
    let mut query = scope.query();
    query.push(("page_size", (WORKLOADS_MAX + 1).to_string()));
    let found: Page<WorkloadKey> = session
        .client
        .get("/v1/workloads", &query, "cannot list the workloads")
        .await?
        .value;
    match found.items.len() {
        0 => Err(Failure::new(Exit::NotFound, "cannot read logs")
            .because("there are no workloads")
            .hint("optimus status")),
        1..=WORKLOADS_MAX => Ok(found.items),
        more => Err(
            Failure::usage("cannot read the logs of all workloads at once")
                .because(format!(
                    "there are {} workloads, and the limit is {WORKLOADS_MAX}",
                    found.total_size_estimate.max(more as u64)
                ))
                .hint("name a workload, or filter with --project and --env"),
        ),
    }
}

/// Prints the existing logs of all workloads, merged by time.
pub async fn merge(
    client: &Client,
    log_queries: Vec<LogQuery>,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let is_single = log_queries.len() == 1;
    let mut heads: Vec<(LogRecord, WorkloadKey, JsonLines)> = Vec::new();
    for log_query in log_queries {
        let mut lines = match log_query.open(client).await {
            // When reading several workloads, skip those that have no replicas yet.
            Err(failure) if !is_single && failure.exit == Exit::NotFound => continue,
            opened => opened?,
        };
        if let Some(first) = lines.next().await? {
            heads.push((first, log_query.key, lines));
        }
    }
    while let Some(earliest) = (0..heads.len()).min_by_key(|&at| heads[at].0.at) {
        let (_, key, lines) = &mut heads[earliest];
        let next = lines.next::<LogRecord>().await?;
        let key = key.clone();
        let record = match next {
            Some(next) => std::mem::replace(&mut heads[earliest].0, next),
            None => heads.swap_remove(earliest).0,
        };
        printer.print(&key, &record)?;
    }
    Ok(())
}

/// Passes new lines to `print` as they arrive. Interrupted streams resume where they stopped. A removed workload ends
/// the command only if it was the last one.
pub async fn follow(
    session: &Session,
    log_queries: Vec<LogQuery>,
    mut print: impl FnMut(LiveLine) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (sender, mut records) = mpsc::channel(QUEUE_MAX);
    let mut followed: BTreeSet<_> = log_queries.iter().map(|query| query.key.clone()).collect();
    let mut readers = JoinSet::new();
    for log_query in log_queries {
        readers.spawn(read_with_reconnect(
            session.client.clone(),
            log_query,
            sender.clone(),
        ));
    }
    drop(sender);
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    loop {
        tokio::select! {
            received = records.recv() => match received {
                Some(Ok(line)) => print(line)?,
                Some(Err((key, failure))) => {
                    let was_followed = followed.remove(&key);
                    if failure.exit != Exit::NotFound || followed.is_empty() {
                        return Err(failure);
                    }
                    if was_followed {
                        session.terminal.note(&format!("warning: stopped following {key}: it was removed, or has no matching replica"));
                    }
                }
                None => return Ok(()),
            },
            _ = &mut interrupt => return Err(Failure::quiet(Exit::Interrupted)),
        }
    }
}

pub struct LiveLine {
    pub key: WorkloadKey,
    pub is_access: bool,
    pub record: LogRecord,
}

type Received = Result<LiveLine, (WorkloadKey, Failure)>;

async fn read_with_reconnect(
    client: Client,
    mut log_query: LogQuery,
    records: mpsc::Sender<Received>,
) {
    let mut cursor = LogResume::new(now(), log_query.since.as_deref(), log_query.tail);
    let mut broken_since: Option<Instant> = None;
    loop {
        let failure = match read_once(&client, &log_query, &mut cursor, &records).await {
            StreamEnd::Done => return,
            StreamEnd::NotOpened(failure) => failure,
            StreamEnd::Broken(failure) => {
                broken_since = None;
                log_query.since = Some(cursor.resume().to_string());
                log_query.tail = None;
                failure
            }
        };
        let since = *broken_since.get_or_insert_with(Instant::now);
        if failure.exit != Exit::Unreachable || since.elapsed() > RECONNECT_TIMEOUT {
            // The receiver is gone only if the output was closed.
            let _ = records.send(Err((log_query.key, failure))).await;
            return;
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

enum StreamEnd {
    Done,
    NotOpened(Failure),
    Broken(Failure),
}

async fn read_once(
    client: &Client,
    log_query: &LogQuery,
    cursor: &mut LogResume,
    records: &mpsc::Sender<Received>,
) -> StreamEnd {
    let mut lines = match log_query.open(client).await {
        Ok(lines) => lines,
        Err(failure) => return StreamEnd::NotOpened(failure),
    };
    loop {
        match lines.next::<LogRecord>().await {
            Ok(Some(record)) => {
                if !cursor.is_new(&record) {
                    continue;
                }
                let line = LiveLine {
                    key: log_query.key.clone(),
                    is_access: log_query.access,
                    record,
                };
                if records.send(Ok(line)).await.is_err() {
                    return StreamEnd::Done;
                }
            }
            // Either the workload was removed or the server is shutting down. Reconnecting shows which.
            Ok(None) => {
                return StreamEnd::Broken(Failure::new(
                    Exit::Unreachable,
                    format!("the log stream of {} ended", log_query.key),
                ));
            }
            Err(failure) => return StreamEnd::Broken(failure),
        }
    }
}
