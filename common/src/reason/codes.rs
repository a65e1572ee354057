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
    NO_NODES = "OPT-2001", "no node to run on",
        "No agent has joined the cluster. Start one with `optimus agent --join TOKEN`, or use `optimus dev`.";
    NO_NODE_FITS = "OPT-2002", "no node can take the copy",
        "Each node was refused for the reason listed: give one what it lacks (a volume, a container engine, a label), ask for less (`cpu`, `memory`), free room, or add a node.";
    WAITING_FOR_NODE = "OPT-2003", "waiting for the node's first report",
        "The copy is placed and its node has been told. If this lasts, look at the node: `optimus nodes`.";
    NODE_DOWN = "OPT-2004", "the node is not answering",
        "The agent on the node has not been heard of. Its copies keep running there; they are shown as last seen.";
    OVER_QUOTA = "OPT-2005", "quota reached",
        "The project or environment already reserves what its quota allows, so no further copy is placed, whatever room nodes have. Scale something down, or have the quota raised.";
    COMMAND_NOT_FOUND = "OPT-2101", "command not found",
        "The program in `run` is not on the node, neither in the workload's PATH nor at the path given. Install it there, or correct `run`.";
    NOT_EXECUTABLE = "OPT-2102", "command is not executable",
        "The file in `run` exists but may not be executed by the workload's user: set its mode (`chmod +x`), or start it through its interpreter.";
    DIR_MISSING = "OPT-2103", "directory missing",
        "The workload's directory is not on the node, or its user may not enter it. `dir` is a path on the node.";
    USER_UNKNOWN = "OPT-2104", "unknown user",
        "The user in `user` does not exist on the node. Create it there, or remove the field.";
    PORT_IN_USE = "OPT-2105", "port already in use on the host",
        "Another process listens on the port. A dynamic port moves by itself; a fixed one waits until it is free. Stop the holder or choose another port.";
    LIMIT_NOT_ENFORCEABLE = "OPT-2106", "a limit cannot be enforced on this node",
        "The workload asks for a limit the node's kernel or cgroup set-up cannot give, so it was not started. Run the agent as root (or with a delegated cgroup), or use `optimus dev`, which runs on and says what is not enforced.";
    START_FAILED = "OPT-2107", "the process could not be started",
        "A step of the start failed; the step and the system's error are given.";
    LOG_DISK_FULL = "OPT-2108", "log disk is full",
        "The disk that holds the agent's data is full. The workload keeps running; its output is dropped and counted until there is room.";
    STARTING = "OPT-2109", "starting",
        "The process has been started; its readiness check has not passed yet.";
    FETCHING = "OPT-2111", "fetching what it runs from",
        "The node fetches the artifact of the release from the control plane, once for all its copies. It starts when all of it has come.";
    ENGINE_DOWN = "OPT-2110", "container engine not answering",
        "The container engine of the node (Docker, Podman) is not running or does not answer. Copies that run are shown as last seen and are taken up again when it returns; new ones wait for it. Start it on the node: `systemctl start docker`.";
    NOT_READY = "OPT-2201", "readiness check fails",
        "The process runs but its readiness check does not pass: the last answer is given, with the ports it really listens on. Most often it listens on another port than $PORT, or on the wrong path.";
    LIVENESS_FAILED = "OPT-2202", "restarted after failed liveness checks",
        "The liveness check failed too often in a row, so the copy was restarted.";
    DISK_NEARLY_FULL = "OPT-2203", "disk used up",
        "The copy has written nearly as much to its private tmp as `disk` allows. Beyond it, it is restarted with an empty one. Have it delete what it no longer needs, write to a volume, or raise `disk`.";
    VOLUME_FULL = "OPT-2204", "volume nearly full",
        "The volume holds nine tenths or more of the size that `volumes` gives it. Where the file system has project quotas, writing beyond it fails as on a full disk; elsewhere it is only told. Delete what is not needed, or raise the size: that needs no restart.";
    FILES_CHANGED = "OPT-2210", "restarted for another configuration",
        "A file of the copy would be another now: a service it names has moved, say. Its `on_change` is `restart`; a signal instead spares the restart if the program can read its files again.";
    EXITED = "OPT-2301", "the process ended",
        "The process left by itself or was killed by a signal. Its last lines are in `optimus logs`.";
    OUT_OF_MEMORY = "OPT-2302", "out of memory",
        "The copy reached its memory limit and the kernel killed it. Raise `memory`, or look for a leak: the peak is given.";
    CRASH_LOOP = "OPT-2303", "crash loop",
        "The process ended several times soon after its start. The pause between starts doubles each time; the cause of the last end is given.";
    EXIT_UNKNOWN = "OPT-2304", "ended without an exit record",
        "The copy's supervisor was killed, or the host restarted, so how the process ended is not known. It is started again.";
    LEASE_EXPIRED = "OPT-2305", "its lease ended",
        "The workload is `exclusive`: it runs only while a server confirms it, so that it never runs twice. Its node had no word of any server for 8 s, so it was killed there. It starts again when a server is heard, or on another node.";
    STOP_REQUESTED = "OPT-2401", "stopped on request",
        "Somebody stopped or scaled down the workload.";
    REPLACED = "OPT-2402", "replaced by another release",
        "A deployment moved this copy's place to another release.";
    PREEMPTED = "OPT-2403", "displaced by a higher priority",
        "A workload at least 10 priority points above this one found no room elsewhere, so this copy was stopped and waits for room. Add a node, lower what workloads ask for, or raise `priority`.";
    AFTER_STOP_RUNNING = "OPT-2404", "cleaning up after its end",
        "All of the copy has ended, and its `after_stop` command runs, for at most 10 minutes. Its output is in `optimus logs`. Until it has ended the copy keeps its place: what it holds alone, like a volume, is given to no other.";
    DEADLINE_EXCEEDED = "OPT-2501", "deployment made no progress in time",
        "No further copy became ready within the deployment's deadline. The copy named and its last reason say why. An update goes back to the release that ran before; a first deployment leaves its copies for you to look at.";
    SUPERSEDED = "OPT-2502", "superseded by a newer deployment",
        "A newer deploy of the same workload took over.";
    CANCELLED = "OPT-2503", "cancelled", "Somebody stopped or removed the workload while it was being deployed.";
    WAITING_FOR_WORKLOAD = "OPT-2510", "waiting for another workload",
        "The workload is to come after another one that is not ready. Its deployment begins when that is, and fails if that takes longer than its deadline.";
    AWAITING_PROMOTION = "OPT-2511", "waiting for promotion",
        "The new release proved itself; `auto_promote` is off, so somebody has to say `optimus promote`. There is no deadline.";
    PAUSED = "OPT-2512", "paused", "Somebody paused the deployment; `optimus resume` lets it go on. Deadlines stand still meanwhile.";
    BAKING = "OPT-2513", "baking", "The new release has its share of the traffic and must go on well until the time given.";
    ANALYSIS_FAILED = "OPT-2514", "worse than the release before",
        "What the new copies showed under traffic is worse than what is allowed, or than the release before shows at the same time.";
    NO_ROLLBACK_TARGET = "OPT-2515", "nothing to go back to",
        "The release failed, and the one before has the very same spec, so going back would change nothing. The copies were left for you to look at.";
    ABORTED = "OPT-2516", "called off", "Somebody aborted the deployment or rolled it back.";
    RELEASE_COMMAND_FAILED = "OPT-2517", "the release command failed",
        "`release_command` runs once before the first copy of a release starts. It ended badly or took too long, so nothing else was touched.";
    MISSING_DEPENDENCY = "OPT-2518", "something it needs is missing",
        "The detail says what. A deploy that needs it is refused; a deployment that waits for it begins when it is there.";
    RELEASE_COMMAND_RUNNING = "OPT-2519", "the release command runs",
        "`release_command` runs once before the first copy of a release starts; the deployment goes on when it has ended well. Its output: `optimus logs WORKLOAD-release`.";
    AWAITING_APPROVAL = "OPT-2520", "waiting for approval",
        "The environment is protected, so somebody with the permission `approve` has to say `optimus approve`. Nothing was touched yet; what ran before runs on. Without an approval the deployment is called off at the time given.";
    FROZEN = "OPT-2521", "the environment is frozen",
        "No deployment begins in this environment until the time given; then this one goes on by itself. Somebody with the permission `approve` may let it begin now: `optimus approve`. Going back to an earlier release is always possible.";
    NOT_APPROVED = "OPT-2522", "not approved in time",
        "Nobody approved the deployment within the time its environment gives for that. Deploy or promote it again.";
    RUN_TIMED_OUT = "OPT-2601", "the run took too long",
        "A try of the job's run was stopped because it took longer than `timeout`. Give it more time, or look at its last lines for what it waits for.";
    RUN_ACTIVE = "OPT-2602", "another run is active",
        "The job's schedule forbids that runs overlap, or as many runs as `runs.active` allows are active: this one waits or is skipped.";
    DRAINED = "OPT-2603", "moved off a node that is being emptied",
        "Somebody drains the copy's node. It is placed elsewhere as soon as there is room.";
    DAEMON_NODE_MISMATCH = "OPT-2604", "the daemon is not for this node",
        "A daemon runs on the nodes that match it; this one does not, or no longer.";
    BACKUPS_NEED_ATTENTION = "OPT-2701", "its backups are not as they should be",
        "The workload itself is well. The last backup, check or trial of one failed, or a target of its policy (`rpo`, `rto`) is missed; the detail says which. `optimus backup` shows all of them.";
    BUILDING = "OPT-2801", "being built",
        "A node builds the source; the deployment goes on when it is done, and nothing was touched until then. `optimus builds` lists builds, and shows what one prints.";
    BUILD_FAILED = "OPT-2802", "the build failed",
        "What was to run could not be made, so nothing was deployed and what ran before runs on. The last lines of a step that ended badly are given; `optimus builds ID` shows all it printed.";
    INVALID_SPEC = "OPT-1001", "the project file is not valid",
        "The place and the cause are given. `optimus explain FIELD` documents each field.";
    NOT_AVAILABLE_YET = "OPT-1002", "not available yet",
        "The field is understood but this version does not act on it yet, so the deploy is refused rather than doing something else. Remove the field.";
    BAD_REQUEST = "OPT-1101", "malformed request", "The request could not be read; the detail says where.";
    UNAUTHENTICATED = "OPT-1102", "not authenticated",
        "The request carries no credential, or one that is not taken: mistyped, expired or revoked. People log in with `optimus login`, programs have an API key; `optimus help credentials` tells what the command line sends.";
    FORBIDDEN = "OPT-1103", "not allowed",
        "Who asks may not do this: none of their roles allows it there, or the credential they came with is limited to less. `optimus whoami` tells what you may do and where.";
    NOT_FOUND = "OPT-1104", "not found", "Nothing of that name is here.";
    METHOD_NOT_ALLOWED = "OPT-1105", "method not allowed", "The path exists, the method does not; `Allow` lists what does.";
    UNSUPPORTED_MEDIA = "OPT-1106", "unsupported media type", "Send `Content-Type: application/json`.";
    TOO_LARGE = "OPT-1107", "request too large", "The body is larger than the limit given.";
    TIMED_OUT = "OPT-1108", "request timed out", "The request took longer than its limit. Writes may have taken effect: read before you repeat, or repeat with the same Idempotency-Key.";
    CONFLICT = "OPT-1109", "conflict", "The state changed or does not allow this; the detail says what.";
    NO_LEADER = "OPT-1110", "no leader", "The control plane has no leader at the moment; try again after the time given.";
    INTERNAL = "OPT-1111", "internal error", "A fault of ours. The request id finds it in the server's log.";
    HOST_NOT_ALLOWED = "OPT-1112", "host or origin not allowed", "The Host or Origin header is not one this server answers to. Add it with `--allow-host`.";
    OVERLOADED = "OPT-1113", "too many requests at once", "The server's queue is full. Try again after the time given.";
    GONE = "OPT-1114", "no longer kept", "What was asked for has left the window the server keeps. Start again from the current state: leave out `since`, or read the list afresh.";
    SERVER_BEHIND = "OPT-1115", "server is behind", "This server does not have the state asked for yet. Try again after the time given, or ask another server.";
    SERVER_DISK_FULL = "OPT-1116", "no room on the server", "The disk of the server that was asked is full. Free some space, or ask another server.";
    PROVIDER_UNREACHABLE = "OPT-1140", "identity provider not reachable", "People log in with another program, which does not answer, or not as one that speaks OpenID Connect. Names with a password, API keys and sessions go on.";
    RATE_LIMITED = "OPT-1130", "too many requests", "The credential or the address has used up what it may ask in a minute. `RateLimit` tells what is left, `Retry-After` when to try again.";
    PRECONDITION_FAILED = "OPT-1131", "changed since", "The object is not as `If-Match` or `If-None-Match` says. Read it again, and decide anew.";
    PRECONDITION_REQUIRED = "OPT-1132", "a condition is needed", "From /v2 on, who replaces or removes something says which revision they have seen.";
    TOKEN_REFUSED = "OPT-1201", "join token refused", "The token is wrong, expired, used up or revoked. Make a new one with `optimus nodes join-token`.";
    NODE_REFUSED = "OPT-1202", "node refused",
        "The node's certificate is not one this cluster accepts: the node was removed, its key is not the one on record, or the certificate belongs to another cluster or role. What runs on the node keeps running. Join it again with a new token from `optimus nodes join-token`.";
    CERTIFICATE_EXPIRED = "OPT-1203", "certificate expired",
        "The node's certificate has expired. An agent renews by itself, up to 400 days after expiry, with the key it joined with; check the clocks of both hosts if this lasts. Later, join the node again with a new token.";
    PROTOCOL_MISMATCH = "OPT-1204", "no common protocol version",
        "Agent and server speak no common version of the protocol. An agent may be one release behind the servers: upgrade the older side.";
    DUPLICATE_NODE = "OPT-1205", "another host is this node",
        "A host with the same identity is connected and answers, so the disk of one was copied from the other. The one that came later is refused and asks no more; what it took over with the disk runs on there. To make it a node of its own, stop its agent, empty the agent's data directory, restart the host, and join it with a new token. If it is to take the other's place, turn that one off and start this agent again.";
    UNREACHABLE = "OPT-1301", "server not reachable", "Nothing answered at the address. Is `optimus server` or `optimus dev` running?";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_well_formed() {
        let mut seen = std::collections::BTreeSet::new();
        for code in CODES {
            assert!(seen.insert(code.code), "{} is used twice", code.code);
            assert!(code.code.starts_with("OPT-") && code.code.len() == 8, "{}", code.code);
            assert!(!code.about.is_empty());
        }
    }
}
