//! The leader task that requests each deployed site with the host name that visitors send, and records the answer.
//!
//! The request goes through the replica's agent, so it also reaches a private port.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::attach::{AttachRequest, channel};
use optimus_common::first_answer::{USER_AGENT, Visit};
use optimus_common::protocol::{Attach, Blob, Message, StreamChunk};
use optimus_core::deployments::first_visit::{self, Target};
use optimus_core::state::{Command, DeploymentStep, Plan};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::AgentCalls;
use crate::store::Store;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Only the start of a response is read.
const RESPONSE_MAX: usize = 8192;
/// Maximum number of visits at a time, and in one pass.
const CONCURRENT_MAX: usize = 32;
const VISITS_MAX: usize = 256;

pub struct FirstVisitTask {
    pub agents: Arc<dyn AgentCalls>,
}

impl FirstVisitTask {
    async fn visit(&self, target: &Target) -> Option<Visit> {
        let (status, _) = self.send("HEAD", target).await?;
        if !first_visit::may_refuse(status) {
            return Some(Visit::Answered { status });
        }
        let (status, response) = self.send("GET", target).await?;
        Some(first_visit::judge(status, &response))
    }

    /// Returns the status and the start of the response.
    async fn send(&self, method: &str, target: &Target) -> Option<(u16, Vec<u8>)> {
        let url: http::Uri = target.url.parse().ok()?;
        // In HTTP/1.0, the response has no chunks and ends with the connection.
        let request = format!(
            "{method} /{USER_AGENT} HTTP/1.0\r\nHost: {}\r\nX-Forwarded-Proto: {}\r\nUser-Agent: {USER_AGENT}\r\n\r\n",
            url.authority()?,
            url.scheme_str()?
        );
        let attach = Attach {
            alloc: target.replica.id,
            request: Blob::encode(&AttachRequest::Forward { port: target.port }),
        };
        let mut stream = self.agents.attach(target.replica.node, attach).await.ok()?;
        // The input stays open, because some servers drop a request whose client has closed its side.
        let input = StreamChunk {
            channel: channel::INPUT,
            bytes: request.into_bytes(),
        };
        stream.to_agent.send(input).await.ok()?;
        let mut response = Vec::new();
        while response.len() < RESPONSE_MAX
            && (method == "GET" || !response.contains(&b'\n'))
            && let Ok(Some(Message::StreamChunk(chunk))) = stream.from_agent.next().await
            && chunk.channel == channel::OUTPUT
            && !chunk.bytes.is_empty()
        {
            response.extend(chunk.bytes);
        }
        let status = response.strip_prefix(b"HTTP/1.")?.get(2..5)?;
        Some((str::from_utf8(status).ok()?.parse().ok()?, response))
    }
}

impl LeaderTask for FirstVisitTask {
    const NAME: &'static str = "first visits";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(20),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let due = Vec::from_iter(first_visit::due(&state, store.env.clock.now()).take(VISITS_MAX));
        let task = &*self;
        let visits = stream::iter(due).map(|(id, target)| async move {
            let visit = tokio::select! {
                visit = task.visit(&target) => visit,
                () = store.env.clock.sleep(TIMEOUT) => None,
            };
            DeploymentStep::Visited {
                id,
                visit: visit.unwrap_or(Visit::Unanswered),
            }
        });
        let deployments: Vec<DeploymentStep> =
            visits.buffer_unordered(CONCURRENT_MAX).collect().await;
        if !deployments.is_empty()
            && let Err(error) = store
                .propose_as_leader(Command::Plan(Plan {
                    deployments,
                    ..Plan::default()
                }))
                .await
        {
            tracing::debug!(%error, "failed to record the first visits");
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {}
}
