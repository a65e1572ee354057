//! The details of running out of memory, either at a limit or because the node has no more.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Reason;
use crate::units::Bytes;

/// The details of an out-of-memory kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Oom {
    pub limit: Bytes,
    pub peak: Bytes,
    /// How many processes the kernel killed.
    pub kills: u64,
    /// Whether the node ran out of memory. A higher limit would then not have helped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_host: bool,
}

/// A node's memory when it ran short.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostMemory {
    pub node: String,
    /// The memory that the node has for all workloads and builds.
    pub total: Bytes,
    /// The largest users, in descending order.
    pub users: Vec<MemoryUser>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryUser {
    /// A workload or its build. Those of other projects are not named.
    pub name: String,
    pub used: Bytes,
}

impl HostMemory {
    pub const USERS_MAX: usize = 5;
    /// The next step when a node has too little memory.
    pub const FIX: &str = "stop or shrink one of the largest users, which `optimus top` shows, or add a node or more memory";
}

/// Formats the users, as in `largest users of the 1.9 GiB on h1: shop/prod/db 900 MiB, shop/prod/web 400 MiB`.
impl fmt::Display for HostMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HostMemory { node, total, users } = self;
        if users.is_empty() {
            return write!(f, "{node} has {} for workloads", total.human());
        }
        let describe = |user: &MemoryUser| format!("{} {}", user.name, user.used.human());
        let users = Vec::from_iter(users.iter().map(describe)).join(", ");
        write!(
            f,
            "largest users of the {} on {node}: {users}",
            total.human()
        )
    }
}

impl Reason {
    /// Sets [`Oom::by_host`] in the exit that this reason reports, if it has one.
    pub fn set_oom_by_host(&mut self, by_host: bool) {
        let exit = match self {
            Reason::CrashLoop { last, .. } | Reason::AfterStopRunning { last } => {
                return last.set_oom_by_host(by_host);
            }
            Reason::OutOfMemory { exit, oom } => {
                oom.by_host = by_host;
                exit
            }
            Reason::Exited { exit } | Reason::LeaseEnded { exit } => exit,
            _ => return,
        };
        if let Some(oom) = &mut exit.oom {
            oom.by_host = by_host;
        }
    }
}
