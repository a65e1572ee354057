//! The registry of all error codes. `optimus explain CODE` prints an entry. Codes are never reused.

/// A registered error code with its documentation.
#[derive(Debug, Clone, Copy)]
pub struct Code {
    pub code: &'static str,
    pub title: &'static str,
    /// The meaning and the suggested action, for `optimus explain CODE` and `docs/errors/`.
    pub about: &'static str,
}

macro_rules! codes {
    ($($id:ident = $code:literal, $title:literal, $about:literal;)+) => {
        /// The codes, by name.
        pub mod code {
            use super::Code;
            $(pub const $id: Code = Code { code: $code, title: $title, about: $about };)+
        }
        /// Every code, in order.
        pub const CODES: &[Code] = &[$(code::$id),+];
    };
}

codes! {
    NO_NODES = "OPT-2001", "no nodes available",
        "No agent has joined the cluster. Start one with `optimus agent --join TOKEN`, or use `optimus dev`.";
    NO_NODE_FITS = "OPT-2002", "replica is unschedulable",
        "Each node was rejected for the reason listed. Give a node what it lacks (a volume, a container engine, a label), lower the \
         requests (`cpu`, `memory`), free up capacity, or add a node.";
    WAITING_FOR_NODE = "OPT-2003", "waiting for the node's first report",
        "The replica is scheduled and its node has been notified. If this persists, check the node with `optimus nodes`.";
    NODE_DOWN = "OPT-2004", "node is not responding",
        "The node's agent has stopped reporting. Its replicas keep running on the node and are shown in their last known state.";
    OVER_QUOTA = "OPT-2005", "quota reached",
        "The project or environment has reserved its full quota, so no more replicas are scheduled, even if nodes have capacity. \
         Scale a workload down or raise the quota.";
    COMMAND_NOT_FOUND = "OPT-2101", "command not found",
        "The program in `run` was not found on the node, either in the workload's PATH or at the given path. Install it on the node, \
         or correct `run`.";
    NOT_EXECUTABLE = "OPT-2102", "command is not executable",
        "The file in `run` exists, but the workload's user cannot execute it. Make it executable (`chmod +x`), or run it through its \
         interpreter.";
    DIR_MISSING = "OPT-2103", "directory missing",
        "The workload's directory does not exist on the node, or the workload's user cannot access it. `dir` is a path on the node.";
    USER_UNKNOWN = "OPT-2104", "unknown user",
        "The user in `user` does not exist on the node. Create it there, or remove the field.";
    PORT_IN_USE = "OPT-2105", "port already in use on the node",
        "Another process is listening on the port. A dynamic port is reassigned automatically; a replica with a fixed port waits \
         until the port is free. Stop the other process or choose another port.";
    LIMIT_NOT_ENFORCEABLE = "OPT-2106", "a limit cannot be enforced on this node",
        "The workload sets a limit that the node's kernel or cgroup configuration cannot enforce, so it was not started. Run the \
         agent as root (or with a delegated cgroup), or use `optimus dev`, which starts the workload anyway and reports the \
         unenforced limits.";
    START_FAILED = "OPT-2107", "the process could not be started",
        "A startup step failed. The message shows the step and the system error.";
    LOG_DISK_FULL = "OPT-2108", "log disk is full",
        "The disk with the agent's data directory is full. The workload keeps running, but its log lines are dropped and counted \
         until space is available.";
    STARTING = "OPT-2109", "starting",
        "The process has been started; its readiness check has not passed yet.";
    FETCHING = "OPT-2111", "downloading the image or artifact",
        "The node is downloading the release's image, or its artifact from the control plane, once for all of its replicas. The \
         replica starts when the download is complete.";
    ENGINE_DOWN = "OPT-2110", "container engine not responding",
        "The node's container engine (Docker, Podman) is not running or not responding. Running replicas are shown in their last \
         known state and are reattached when the engine returns; new replicas wait for it. Start it on the node: `systemctl start \
         docker`.";
    NOT_READY = "OPT-2201", "readiness check failing",
        "The process is running but its readiness check is failing. The message shows the last result and the ports that the process \
         listens on. Usually the process listens on a port other than $PORT, or the check uses the wrong path. \
         Without `health`, a web service must answer an HTTP request; `health = \"tcp\"` requires only an open port.";
    LIVENESS_FAILED = "OPT-2202", "restarted after failed liveness checks",
        "The liveness check failed too many times in a row, so the replica was restarted.";
    DISK_NEARLY_FULL = "OPT-2203", "disk limit nearly reached",
        "The replica's private tmp directory is close to its `disk` limit. If it exceeds the limit, the replica is restarted with an \
         empty directory. Delete unneeded files, write to a volume, or raise `disk`.";
    VOLUME_FULL = "OPT-2204", "volume nearly full",
        "The volume is using at least 90% of the size set in `volumes`. On a file system with project quotas, writes beyond that \
         size fail as on a full disk; elsewhere this is only a warning. Delete unneeded data or raise the size, which needs no \
         restart.";
    SCRAPE_FAILED = "OPT-2205", "metrics scrape failing",
        "The replica is running, but the agent cannot read its `metrics` endpoint, so its application metrics are missing. Check that \
         `metrics.path` and `metrics.port` serve the Prometheus text format, with at most `metrics.max_series` series.";
    FILES_CHANGED = "OPT-2210", "restarted after a config file change",
        "One of the replica's config files changed, for example because a service that it references moved, and the file's \
         `on_change` is `restart`. If the program can reload its files, set `on_change` to a signal to avoid the restart.";
    EXITED = "OPT-2301", "the process exited",
        "The process exited or was killed by a signal. See its last log lines with `optimus logs`.";
    OUT_OF_MEMORY = "OPT-2302", "out of memory",
        "The kernel killed the replica for lack of memory. If the message names its limit, raise `memory` or check for a leak. If it \
         names its node, a higher limit does not help.";
    CRASH_LOOP = "OPT-2303", "crash loop",
        "The process exited several times shortly after starting. The restart delay doubles each time. The message shows the cause \
         of the last exit.";
    EXIT_UNKNOWN = "OPT-2304", "exit status unknown",
        "The replica's supervisor was killed or the node rebooted, so the exit status is unknown. The replica is restarted.";
    LEASE_EXPIRED = "OPT-2305", "lease expired",
        "The workload is `exclusive`: it runs only while a server renews its lease, so that it never runs twice. Its node could not \
         reach any server for 8 s, so the replica was killed. It restarts when the node reaches a server again, or on another node.";
    STOP_REQUESTED = "OPT-2401", "stopped on request",
        "A user stopped or scaled down the workload.";
    REPLACED = "OPT-2402", "replaced by another release",
        "A deployment replaced this replica with one from another release.";
    PREEMPTED = "OPT-2403", "preempted by a higher-priority workload",
        "A workload whose priority is at least 10 points higher did not fit anywhere else, so this replica was stopped and is \
         waiting for capacity. Add a node, lower resource requests, or raise `priority`.";
    AFTER_STOP_RUNNING = "OPT-2404", "running `after_stop`",
        "All of the replica's processes have exited and its `after_stop` command is running, for at most 10 minutes. Its output is \
         in `optimus logs`. Until the command finishes, the replica stays allocated and keeps its exclusive resources, such as a \
         volume.";
    DEADLINE_EXCEEDED = "OPT-2501", "deployment progress deadline exceeded",
        "No additional replica became ready within the deployment's deadline. The message names the blocking replica and its last \
         reason. An update is rolled back to the previous release; a first deployment leaves its replicas in place for inspection.";
    SUPERSEDED = "OPT-2502", "superseded by a newer deployment",
        "A newer deployment of the same workload replaced this one.";
    CANCELLED = "OPT-2503", "cancelled", "The work was no longer needed: its workload was stopped, removed or deployed again, or its pipeline stage ended, as when another build fails.";
    WAITING_FOR_WORKLOAD = "OPT-2510", "waiting for another workload",
        "The workload depends on another workload that is not ready. The deployment starts when that workload is ready, and fails if \
         the deadline passes first.";
    AWAITING_PROMOTION = "OPT-2511", "waiting for promotion",
        "The new release passed its checks, but `auto_promote` is off. Run `optimus promote` to continue. There is no deadline.";
    PAUSED = "OPT-2512", "paused", "A user paused the deployment. Run `optimus resume` to continue. Deadlines are suspended while it is paused.";
    BAKING = "OPT-2513", "baking", "The new release is receiving its traffic weight and must stay healthy until the time shown.";
    ANALYSIS_FAILED = "OPT-2514", "the release failed under traffic",
        "Under traffic, the new replicas performed worse than allowed, or worse than the previous release.";
    NO_ROLLBACK_TARGET = "OPT-2515", "nothing to roll back to",
        "The release failed, and the previous release has an identical spec, so a rollback would change nothing. The replicas were \
         left in place for inspection.";
    ABORTED = "OPT-2516", "aborted", "The deployment was aborted or rolled back by a user, by a pipeline, or together with another workload of its deploy.";
    RELEASE_COMMAND_FAILED = "OPT-2517", "the release command failed",
        "`release_command` runs once before the first replica of a release starts. It failed or timed out, so nothing else was \
         changed.";
    MISSING_DEPENDENCY = "OPT-2518", "missing dependency",
        "The message names the missing dependency. A deploy that needs it is rejected; a deployment that is waiting for it starts \
         once it exists.";
    RELEASE_COMMAND_RUNNING = "OPT-2519", "the release command is running",
        "`release_command` runs once before the first replica of a release starts. The deployment continues when the command \
         succeeds. See its output with `optimus logs WORKLOAD-release`.";
    AWAITING_APPROVAL = "OPT-2520", "waiting for approval",
        "The environment is protected, so a user with the `approve` permission must run `optimus approve`. Nothing has changed yet, \
         and the current release keeps running. Without approval, the deployment is cancelled at the time shown.";
    FROZEN = "OPT-2521", "the environment is frozen",
        "No deployment starts in this environment until the time shown; this one then continues automatically. A user with the \
         `approve` permission can start it now with `optimus approve`. Rollbacks are always allowed.";
    NOT_APPROVED = "OPT-2522", "not approved in time",
        "The deployment was not approved within the environment's approval timeout. Deploy or promote it again.";
    REHEARSING = "OPT-2523", "rehearsing the release command",
        "The release command runs on a copy of the database first. Nothing changes until that has finished.";
    REHEARSAL_STOPPED = "OPT-2524", "the rehearsal stopped the deploy",
        "The release command ran only on a copy of the data, so nothing was changed. The deployment's report has the details.";
    BACKING_UP = "OPT-2525", "backing up before the update",
        "A new image may change the data so that the old one cannot read it. Nothing changes until the backup has succeeded.";
    CHANGE_HELD = "OPT-2526", "the change is held",
        "The change has a harmful side effect that the request did not ask for, so nothing was changed. Remove the cause, or \
         repeat the request with `--accept` and the hazard's name.";
    PRIVILEGE_NOT_GRANTED = "OPT-2530", "privilege not granted",
        "The workload would get a privilege on its node, such as root or a host path, so nothing was changed. Remove the setting, \
         or have a cluster administrator deploy it or run `optimus policy grant`. Previews get no privileges.";
    RUN_TIMED_OUT = "OPT-2601", "the run timed out",
        "An attempt of the job run was stopped because it exceeded `timeout`. Raise `timeout`, or check the logs to see what it was \
         waiting for.";
    RUN_ACTIVE = "OPT-2602", "another run is active",
        "The job's schedule forbids overlapping runs, or the `runs.active` limit is reached. This run waits or is skipped.";
    DRAINED = "OPT-2603", "evicted by a node drain",
        "The replica's node is being drained. The replica is rescheduled as soon as another node has capacity.";
    DAEMON_NODE_MISMATCH = "OPT-2604", "the node does not match the daemon",
        "A daemon runs only on nodes that match its placement rules. This node does not match them, or no longer does.";
    BACKUPS_NEED_ATTENTION = "OPT-2701", "backups need attention",
        "The workload itself is healthy. Its last backup, verification or restore test failed, or it missed a target of its backup \
         policy (`rpo`, `rto`); the message says which. See all backups with `optimus backup`.";
    BUILDING = "OPT-2801", "building",
        "A node is building the source. Nothing changes until the build finishes; then the deployment continues. `optimus builds` \
         lists builds and shows their logs.";
    BUILD_FAILED = "OPT-2802", "the build failed",
        "The build failed, so nothing was deployed, and whatever was running is unchanged. `optimus builds ID` shows the full log.";
    INVALID_SPEC = "OPT-1001", "the project file is not valid",
        "The message shows the location and the cause. `optimus explain FIELD` documents each field.";
    NOT_AVAILABLE_YET = "OPT-1002", "not available yet",
        "This version recognizes the field but does not implement it yet, so the deploy is rejected instead of ignoring the field. \
         Remove the field.";
    BAD_REQUEST = "OPT-1101", "malformed request", "The request could not be parsed, or has an invalid value. The error detail shows where.";
    UNAUTHENTICATED = "OPT-1102", "not authenticated",
        "The request has no credential, or the credential is invalid, expired or revoked. Users log in with `optimus login` and \
         programs use an API key. `optimus help credentials` explains which credential the CLI sends.";
    FORBIDDEN = "OPT-1103", "permission denied",
        "None of the caller's roles grants this permission in this scope, or the credential is restricted to fewer permissions. \
         `optimus whoami` shows your permissions and their scopes.";
    NOT_FOUND = "OPT-1104", "not found", "No object with that name exists.";
    METHOD_NOT_ALLOWED = "OPT-1105", "method not allowed", "The path does not support this method. The `Allow` header lists the supported methods.";
    UNSUPPORTED_MEDIA = "OPT-1106", "unsupported media type", "Send `Content-Type: application/json`.";
    TOO_LARGE = "OPT-1107", "request too large", "The request body exceeds the limit shown.";
    TIMED_OUT = "OPT-1108", "request timed out", "The request exceeded its time limit. A write may still have taken effect: check \
     the current state before you retry, or retry with the same Idempotency-Key.";
    CONFLICT = "OPT-1109", "conflict", "The request conflicts with the current state. Resolve the conflict named in the error detail, then retry.";
    NO_LEADER = "OPT-1110", "no leader", "The control plane currently has no leader. Retry after the time shown.";
    INTERNAL = "OPT-1111", "internal error", "An unexpected error occurred in the server. Search the server's log for the request ID.";
    HOST_NOT_ALLOWED = "OPT-1112", "host or origin not allowed", "The Host or Origin header is not on this server's allowlist. Add it with `--allow-host`.";
    OVERLOADED = "OPT-1113", "server overloaded", "The server's request queue is full. Retry after the time shown.";
    GONE = "OPT-1114", "no longer retained", "The requested data is older than the server's retention window. Start again from the \
     current state: omit `since`, or fetch the list again.";
    SERVER_BEHIND = "OPT-1115", "server is behind", "This server has not caught up to the requested state yet. Retry after the time shown, or use another server.";
    SERVER_DISK_FULL = "OPT-1116", "server disk is full", "The disk of the server that handled the request, or of the leader, is nearly full. \
     Free up space, or use another server. Writes resume automatically.";
    PROVIDER_UNREACHABLE = "OPT-1140", "identity provider not reachable", "The identity provider is not responding, or its response is not \
     valid OpenID Connect. Password logins, API keys and existing sessions still work.";
    OTP_REQUIRED = "OPT-1141", "two-factor code required", "The password is correct, and the account uses two-factor login. Repeat the \
     request with `otp`: the current code of the authenticator app, or a recovery code.";
    TWO_FACTOR_SETUP_REQUIRED = "OPT-1142", "two-factor setup required", "The password is correct, but the cluster requires two-factor \
     login and the account has not set it up. The console and `optimus login` guide the user through the setup.";
    OTP_REJECTED = "OPT-1143", "two-factor code rejected", "The code is wrong or has already been used, or too many wrong codes were \
     entered. Codes depend on the time, so check the clocks of the device and the server.";
    RATE_LIMITED = "OPT-1130", "too many requests", "The credential or client address has exceeded its per-minute rate limit. The \
     `RateLimit` header shows the remaining quota, and `Retry-After` shows when to retry.";
    PRECONDITION_FAILED = "OPT-1131", "precondition failed", "The object does not satisfy `If-Match` or `If-None-Match`. Fetch it again and check it before you retry.";
    PRECONDITION_REQUIRED = "OPT-1132", "precondition required", "From /v2 on, a request that replaces or deletes an object must state the revision that it is based on.";
    IMAGE_PENDING = "OPT-1150", "image is being pulled",
        "A node is pulling an image whose volumes the deploy must know. Nothing has changed yet; repeat the request.";
    TOKEN_REFUSED = "OPT-1201", "join token refused", "The token is invalid, expired, used up or revoked. Create a new one with `optimus nodes join-token`.";
    NODE_REFUSED = "OPT-1202", "node refused",
        "The cluster rejected the node's certificate: the node was removed, its key does not match the registered key, or the \
         certificate belongs to another cluster or role. Workloads on the node keep running. To rejoin, stop the agent, move \
         `identity/` out of its data directory, and start it with a new token from `optimus nodes join-token`. Keep the rest of the \
         directory, which holds the volumes.";
    CERTIFICATE_EXPIRED = "OPT-1203", "certificate expired",
        "The node's certificate has expired. The agent renews it automatically, up to 400 days after expiry, using the key it joined \
         with. If this persists, check the clocks of the node and the server. After 400 days, or if the cluster was restored to a point \
         before a CA rotation, the node must rejoin: stop the agent, move `identity/` out of its data directory, and start it with a new \
         token from `optimus nodes join-token`. Its volumes stay in place.";
    PROTOCOL_MISMATCH = "OPT-1204", "no common protocol version",
        "The agent and the server have no protocol version in common. An agent may be one release behind the servers. Upgrade the \
         older side.";
    DUPLICATE_NODE = "OPT-1205", "duplicate node identity",
        "Another host with the same identity is already connected and responding, so one host's disk was cloned from the other. The \
         host that connected later is rejected and stops retrying; workloads cloned with the disk keep running on it. To make it a \
         separate node, stop its agent, empty the agent's data directory, reboot the host, and join it with a new token. To have it \
         replace the other host, shut that host down and restart this agent.";
    UNREACHABLE = "OPT-1301", "server not reachable", "No server responded at the address. Is `optimus server` or `optimus dev` running?";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_well_formed() {
        let mut seen = std::collections::BTreeSet::new();
        for code in CODES {
            assert!(seen.insert(code.code), "{} is used twice", code.code);
            assert!(
                code.code.starts_with("OPT-") && code.code.len() == 8,
                "{}",
                code.code
            );
            assert!(!code.about.is_empty());
        }
    }
}
