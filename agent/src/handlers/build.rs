//! Starts builds, and relays their progress and logs.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::protocol::{BuildLogRequest, BuildRequest, BuildUpdate, LogChunk};
use tokio::sync::mpsc;

use crate::builds::Builds;
use crate::link::handler::BuildHandler;
use crate::logs::LogError;
use crate::runtime::Runtime;

pub struct BuildRequests {
    pub builds: Arc<Builds>,
    pub runtime: Runtime,
}

impl BuildHandler for BuildRequests {
    fn build(&self, request: BuildRequest, out: mpsc::Sender<BuildUpdate>) -> BoxFuture<'_, ()> {
        Box::pin(self.serve(request, out))
    }
    fn build_log(
        &self,
        request: BuildLogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.builds.logs(request, &self.runtime, out))
    }
}

impl BuildRequests {
    async fn serve(&self, request: BuildRequest, out: mpsc::Sender<BuildUpdate>) {
        let Some(mut latest) = self.builds.handle_request(request, &self.runtime) else {
            return;
        };
        loop {
            let update = latest.borrow_and_update().clone();
            let is_final = !matches!(update, BuildUpdate::Step(_));
            if out.send(update).await.is_err() || is_final {
                return;
            }
            tokio::select! {
                changed = latest.changed() => if changed.is_err() { return },
                () = out.closed() => return,
            }
        }
    }
}
