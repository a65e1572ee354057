//! The life of the proxy process: taking over from a running proxy, serving the control socket, and draining.

mod controller;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::{AllocId, Span};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use self::controller::Controller;
use crate::control::channel::{self, MESSAGE_MAX, SOCKET_FILE};
use crate::control::{Client, Request, Response};
use crate::file_server::FileServer;
use crate::shared::Shared;
use crate::upstream::reachability;

/// Interval at which exited runs, idle connections and unopened ports are checked.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for a handover. If it passes, the old proxy keeps serving.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a replaced proxy keeps relaying its WebSockets and database connections.
const REPLACED_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Process {
    shared: Arc<Shared>,
    controller: Mutex<Controller>,
    stop: CancellationToken,
}

/// Runs the proxy whose control socket is in `dir`, an existing private directory.
///
/// Returns after a shutdown request, when its socket has been deleted, or when a newer proxy has taken over and
/// its own connections have ended.
pub fn run(
    dir: PathBuf,
    files: FileServer,
) -> std::pin::Pin<Box<dyn Future<Output = io::Result<()>> + Send>> {
    // Boxed, so that the proxy is compiled in this crate and not in each caller.
    Box::pin(async move {
        optimus_host::open_files::raise_limit();
        let shared = Shared::new(files);
        let mut controller = Controller::new(Arc::clone(&shared))?;
        let socket = match channel::connect(&dir).await {
            Ok(old) => {
                tokio::time::timeout(HANDOVER_TIMEOUT, take_over(&mut controller, old, &dir))
                    .await??
            }
            Err(_) => channel::bind(&dir)?,
        };
        let process = Arc::new(Process {
            shared,
            controller: Mutex::new(controller),
            stop: CancellationToken::new(),
        });
        tokio::select! {
            () = process.serve_control(socket) => {}
            () = process.sweep(&dir) => {}
            () = reachability::monitor(&process.shared) => {}
            never = crate::nftables::keep_loaded(&dir) => match never {},
            () = process.stop.cancelled() => {}
            () = process.finish_connections() => {}
            () = process.follow_revocations(&dir) => {}
        }
        Ok(())
    })
}

/// Starts serving with the state and sockets of the old proxy, and then tells it to stop accepting.
async fn take_over(
    controller: &mut Controller,
    mut old: UnixStream,
    dir: &Path,
) -> io::Result<UnixListener> {
    channel::send(&mut old, &Request::Handover).await?;
    let Response::Handover(snapshot) = channel::receive(&mut old, MESSAGE_MAX).await? else {
        return Err(io::Error::other("the running proxy refused the handover"));
    };
    let mut inherited = BTreeMap::new();
    for key in &snapshot.listeners {
        inherited.insert(key.clone(), channel::receive_fd(&old).await?);
    }
    controller.restore(*snapshot, inherited).await?;
    let socket = channel::bind(dir)?;
    old.write_u8(1).await?;
    tracing::info!("took over from the running proxy");
    Ok(socket)
}

impl Process {
    async fn serve_control(self: &Arc<Self>, socket: UnixListener) {
        loop {
            let Ok((stream, _)) = socket.accept().await else {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                continue;
            };
            let process = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = process.serve_request(stream).await {
                    tracing::warn!(%error, "a control request failed");
                }
            });
        }
    }

    async fn serve_request(&self, mut stream: UnixStream) -> io::Result<()> {
        let request = channel::receive(&mut stream, MESSAGE_MAX).await?;
        if let Request::Drain(alloc, limit) = &request {
            self.drain(*alloc, *limit).await;
        }
        let mut controller = self.controller.lock().await;
        let is_shutdown = matches!(request, Request::Shutdown);
        let response = match request {
            _ if self.shared.replaced.is_cancelled() => {
                Response::Error("this proxy has been replaced".into())
            }
            Request::Handover => {
                return tokio::time::timeout(
                    HANDOVER_TIMEOUT,
                    self.hand_over(&mut controller, stream),
                )
                .await?;
            }
            request => controller
                .handle(request)
                .await
                .unwrap_or_else(|error| Response::Error(error.to_string())),
        };
        drop(controller);
        let sent = channel::send(&mut stream, &response).await;
        if is_shutdown {
            self.stop.cancel();
        }
        sent
    }

    async fn hand_over(&self, controller: &mut Controller, mut new: UnixStream) -> io::Result<()> {
        let (snapshot, sockets) = controller.snapshot();
        channel::send(&mut new, &Response::Handover(Box::new(snapshot))).await?;
        for socket in sockets {
            channel::send_fd(&new, socket.as_fd()).await?;
        }
        new.read_u8().await?;
        controller.close_listeners();
        self.shared.replaced.cancel();
        tracing::info!(
            connections = self.shared.connections.len(),
            "replaced by a new proxy; finishing open connections"
        );
        Ok(())
    }

    async fn drain(&self, alloc: AllocId, limit: Span) {
        let Some(local) = self.shared.runs.get(alloc) else {
            return;
        };
        local.draining.cancel();
        let until = Instant::now() + limit.as_duration();
        while !local.connections.is_empty() && Instant::now() < until {
            // The replica may still be in the table, in which case its idle connections are pooled.
            if let Some(backend) = self.shared.table.load().services.get(&local.run.workload) {
                let endpoint = backend.endpoints.iter().find(|endpoint| {
                    endpoint
                        .replica()
                        .is_some_and(|replica| replica.alloc == alloc)
                });
                endpoint.inspect(|endpoint| endpoint.health.pool.lock().clear());
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Does periodic upkeep. Returns when the control socket is gone, because no agent could then reach this proxy.
    async fn sweep(&self, dir: &Path) {
        while dir.join(SOCKET_FILE).try_exists().unwrap_or(true) {
            let mut controller = self.controller.lock().await;
            if !self.shared.replaced.is_cancelled() {
                controller.sweep().await;
            }
            drop(controller);
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
        tracing::warn!("exiting, because the control socket has been deleted");
    }

    /// Keeps a replaced proxy informed of revocations, for the streams that it still relays. Never returns.
    async fn follow_revocations(&self, dir: &Path) {
        self.shared.replaced.cancelled().await;
        let successor = Client::new(dir.to_owned());
        loop {
            let has_private_sites = self.shared.visitors.load().is_some();
            if has_private_sites && let Ok(Some(visitors)) = successor.visitors().await {
                self.shared.visitors.store(Some(visitors));
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn finish_connections(&self) {
        self.shared.replaced.cancelled().await;
        self.shared.connections.close();
        let _ = tokio::time::timeout(REPLACED_LIFETIME, self.shared.connections.wait()).await;
    }
}
