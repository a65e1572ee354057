//! The agent's side of the control socket.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::gate::Visitors;
use optimus_common::routing::TableUpdate;
use optimus_common::{AllocId, Span};

use super::channel::{self, MESSAGE_MAX};
use super::{Collected, NodeSettings, Request, Response, Run, ServiceAddresses, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Calls the proxy that serves a directory. Each change is in effect when its call returns.
#[derive(Debug, Clone)]
pub struct Client {
    dir: PathBuf,
}

impl Client {
    pub fn new(dir: PathBuf) -> Self {
        Client { dir }
    }

    pub async fn status(&self) -> io::Result<Status> {
        self.call_for_status(Request::Status).await
    }

    /// Requests the status without a timeout. Returns the pending response and the proxy's pid, which the kernel
    /// reports even if the proxy hangs.
    pub async fn probe(&self) -> io::Result<(u32, impl Future<Output = io::Result<Status>>)> {
        let mut stream = channel::connect(&self.dir).await?;
        let pid = stream.peer_cred()?.pid().unwrap_or(0).unsigned_abs();
        channel::send(&mut stream, &Request::Status).await?;
        let response = async move {
            match channel::receive::<Response>(&mut stream, MESSAGE_MAX).await? {
                Response::Status(status) => Ok(status),
                _ => Err(io::Error::other("unexpected response from the proxy")),
            }
        };
        Ok((pid, response))
    }

    /// Sets the node's identity and addresses. The proxy serves nothing before the first call.
    pub async fn configure(&self, settings: NodeSettings) -> io::Result<Status> {
        self.call_for_status(Request::Configure(settings)).await
    }

    pub async fn update(&self, update: TableUpdate) -> io::Result<Status> {
        self.call_for_status(Request::Update(update)).await
    }

    /// Replaces the service addresses.
    pub async fn set_addresses(&self, addresses: ServiceAddresses) -> io::Result<Status> {
        self.call_for_status(Request::SetAddresses(addresses)).await
    }

    /// Registers a run, or updates the one of the same allocation. Sockets in an unchanged network namespace stay open.
    pub async fn attach(&self, run: Run) -> io::Result<Status> {
        self.call_for_status(Request::Attach(run)).await
    }

    /// Forgets a run, and closes the host ports that the proxy relayed for it.
    pub async fn detach(&self, alloc: AllocId) -> io::Result<Status> {
        self.call_for_status(Request::Detach(alloc)).await
    }

    /// Refuses new connections to a run, and waits at most `limit` for its running requests to end.
    pub async fn drain(&self, alloc: AllocId, limit: Span) -> io::Result<Status> {
        self.call_for_status(Request::Drain(alloc, limit)).await
    }

    /// Reports that the agent is connected to a server. The report expires after a few seconds.
    pub async fn report_server_contact(&self) -> io::Result<Status> {
        self.call_for_status(Request::ServerContact).await
    }

    pub async fn collect(&self) -> io::Result<Collected> {
        match self.call(Request::Collect).await? {
            Response::Collected(collected) => Ok(collected),
            _ => Err(io::Error::other("unexpected response from the proxy")),
        }
    }

    /// Like [`Self::report_server_contact`], for one of several servers that runs on this host and may be cut off with it.
    pub async fn report_local_server_contact(&self) -> io::Result<Status> {
        self.call_for_status(Request::LocalServerContact).await
    }

    pub(crate) async fn visitors(&self) -> io::Result<Option<Arc<Visitors>>> {
        match self.call(Request::Visitors).await? {
            Response::Visitors(visitors) => Ok(visitors),
            _ => Err(io::Error::other("unexpected response from the proxy")),
        }
    }

    /// Makes the proxy close all connections and exit.
    pub async fn shutdown(&self) -> io::Result<Status> {
        self.call_for_status(Request::Shutdown).await
    }

    async fn call_for_status(&self, request: Request) -> io::Result<Status> {
        match self.call(request).await? {
            Response::Status(status) => Ok(status),
            _ => Err(io::Error::other("unexpected response from the proxy")),
        }
    }

    async fn call(&self, request: Request) -> io::Result<Response> {
        let wait = if let Request::Drain(_, limit) = &request {
            limit.as_duration()
        } else {
            Duration::ZERO
        };
        let exchange = async {
            let mut stream = channel::connect(&self.dir).await?;
            channel::send(&mut stream, &request).await?;
            channel::receive(&mut stream, MESSAGE_MAX).await
        };
        match tokio::time::timeout(CALL_TIMEOUT + wait, exchange).await?? {
            Response::Error(message) => Err(io::Error::other(message)),
            response => Ok(response),
        }
    }
}
