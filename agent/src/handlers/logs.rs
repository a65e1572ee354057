//! Serves the logs of allocations, and access logs.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::log_pattern::pattern;
use optimus_common::protocol::{LogChunk, LogRequest};
use tokio::sync::mpsc;

use crate::alloc::context::AllocContext;
use crate::data_dir::alloc_dir;
use crate::link::handler::LogHandler;
use crate::logs::{self, LogError};
use crate::manager::Manager;

pub struct LogRequests {
    pub manager: Arc<Manager>,
    pub ctx: Arc<AllocContext>,
}

impl LogHandler for LogRequests {
    fn logs(
        &self,
        request: LogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.read_logs(request, out))
    }
}

impl LogRequests {
    async fn read_logs(
        &self,
        request: LogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> Result<(), LogError> {
        let LogRequest {
            alloc,
            since,
            tail,
            follow,
            grep,
        } = request;
        let grep = grep
            .map(|text| pattern(&text).map_err(|why| LogError::Pattern { text, why }))
            .transpose()?;
        let mut dir = alloc_dir(&self.ctx.allocs_dir, alloc);
        if !self.manager.holds(alloc) && !dir.is_dir() {
            dir = self
                .ctx
                .networks
                .0
                .as_ref()
                .and_then(|proxy| proxy.access_log_dir(alloc))
                .ok_or(LogError::NoSuchAlloc(alloc))?;
        }
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        tokio::select! {
            read = logs::stream(dir, since, tail, grep, follow, &*clock, out) => read.map_err(LogError::Read),
            () = self.ctx.runtime.detach.cancelled() => Ok(()),
        }
    }
}
