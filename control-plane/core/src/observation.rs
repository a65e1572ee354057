//! The measurements that alert rules, the autoscaler and the Council read. They never enter the Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::model::host_security::HostSecurity;
use optimus_common::workload_text::WorkloadText;
use optimus_common::{AllocId, NodeId, Span, Timestamp, WorkloadKey};

use crate::request_failures::RequestFailures;
use crate::state::ServerRow;

/// The time between two observations.
pub const OBSERVATION_INTERVAL: Span = Span::secs(10);

/// The gauges of the whole cluster over one interval. Anything without fresh metrics is absent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observation {
    pub at: Timestamp,
    pub nodes: BTreeMap<NodeId, Gauges>,
    /// Each replica's gauges, as if it were a workload of one replica. Request gauges are absent.
    pub replicas: BTreeMap<AllocId, Gauges>,
    /// The sums over the replicas in `replicas`. A workload with a route and no request has a request rate of 0.
    pub workloads: BTreeMap<WorkloadKey, Gauges>,
    /// The workloads whose latest requests fail, however few they get.
    pub failing_requests: BTreeMap<WorkloadKey, RequestFailures>,
    /// The same for 4xx responses, which count as errors only in intervals without any other response.
    pub rejected_requests: BTreeMap<WorkloadKey, RequestFailures>,
    /// The workloads with a fired alert that have not been seen to serve a request since they last failed one.
    pub unrecovered: BTreeSet<WorkloadKey>,
    /// The same for 4xx responses.
    pub still_rejecting: BTreeSet<WorkloadKey>,
    /// The servers that responded, including this one.
    pub servers: BTreeSet<u64>,
    pub logs: LogFindings,
    /// What each host exposed when this server last asked.
    pub hosts: BTreeMap<NodeId, Arc<HostSecurity>>,
}

/// What the log history shows.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogFindings {
    /// The exceptions that first appeared in each workload's running release, the most recent first.
    pub new_errors: BTreeMap<WorkloadKey, Vec<NewError>>,
    /// The number of lines that each search of an alert rule matches. A search that could not be answered is absent.
    pub matches: BTreeMap<LogSearch, u64>,
    /// The recent requests of each workload in [`Observation::congested`].
    pub traffic: BTreeMap<WorkloadKey, RecentTraffic>,
}

/// A summary of a workload's access log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RecentTraffic {
    pub requests: u64,
    pub server_errors: u64,
    /// The most requested route, without its method.
    pub route: TopSource,
    pub client: TopSource,
    pub agent: TopSource,
}

/// The route, client or user agent with the most requests.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TopSource {
    pub name: String,
    pub requests: u64,
}

/// A group of exceptions that earlier releases did not log.
#[derive(Debug, Clone, PartialEq)]
pub struct NewError {
    /// The group's id in `optimus errors`.
    pub id: String,
    pub release: u64,
    /// The exception's type and message.
    pub summary: WorkloadText,
    pub count: u64,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
}

/// A search of one workload's output and access log, over the time just before an observation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogSearch {
    pub workload: WorkloadKey,
    pub query: String,
    pub window: Span,
}

/// A workload or node that has a history.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measured {
    Workload(WorkloadKey),
    Node(NodeId),
}

/// Requests queue at a workload if this many wait for each ready replica, and the slowest take this many milliseconds.
const QUEUE_MIN: f64 = 5.0;
const SLOW_MS: f64 = 2000.0;

impl Observation {
    /// Returns the workloads at which requests queue.
    pub fn congested(&self) -> impl Iterator<Item = &WorkloadKey> {
        self.workloads.keys().filter(|key| self.is_congested(key))
    }

    pub fn is_congested(&self, key: &WorkloadKey) -> bool {
        let gauge = |gauge| self.workloads.get(key)?.get(gauge);
        let ready = gauge(Gauge::ReadyReplicas).unwrap_or(0.0);
        ready >= 1.0
            && gauge(Gauge::Concurrency) >= Some(ready * QUEUE_MIN)
            && gauge(Gauge::LatencyP95) >= Some(SLOW_MS)
    }

    /// Returns whether a server failed to respond. One that joined later, or was still starting, has not failed.
    pub fn is_silent(&self, server: &ServerRow) -> bool {
        let was_running = server.joined_at + OBSERVATION_INTERVAL <= self.at;
        was_running && !self.servers.is_empty() && !self.servers.contains(&server.id)
    }

    pub fn of(&self, subject: &Measured) -> Option<&Gauges> {
        match subject {
            Measured::Workload(key) => self.workloads.get(key),
            Measured::Node(node) => self.nodes.get(node),
        }
    }
}
