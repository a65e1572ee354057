//! The single definition of every project file field, used by the parser, `optimus explain FIELD` and the template.

use std::fmt::Write as _;

use super::types::Kind;

/// The documentation of one field. `name` is its path within a workload, such as `health.interval`.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    /// The accepted values.
    pub takes: &'static str,
    /// The default value.
    pub default: &'static str,
    pub example: &'static str,
    pub about: &'static str,
    /// If false, the field is parsed but `deploy` rejects it as not implemented yet.
    pub available: bool,
}

macro_rules! fields {
    ($($name:literal, $takes:literal, $default:literal, $example:literal, $available:literal, $about:literal;)+) => {
        /// All fields, in the order in which a file would list them.
        pub const FIELDS: &[Field] = &[$(Field { name: $name, takes: $takes, default: $default, example: $example, about: $about, available: $available }),+];
    };
}

fields! {
    "project", "a name", "the directory name", "project = \"shop\"", true,
        "The project that the workloads belong to. Set it at the top of the file.";
    "name", "a name", "required in a flat file", "name = \"web\"", true,
        "The name of the workload whose fields are at the top of the file. Further workloads have sections: [service.NAME], \
         [job.NAME], [daemon.NAME].";
    "extends", "the name of a workload in this file", "none", "extends = \"web\"", true,
        "Shares the code and the variables of another workload, for a job or a worker. It inherits `build`, `image`, `dir`, `env`, \
         `secrets`, `user`, `cpu` and `memory` as the file states them, and the registry login, pull policy, entrypoint and working \
         directory of a container. Its own fields take precedence, and `env` is merged.";
    "run", "a command line, or a list of strings", "required", "run = \"python3 app.py\"", true,
        "The command to run. A command line is split into arguments and executed directly; if it uses shell syntax ($ | ; & < > * ? \
         ` ( ) and so on), it is passed unchanged to `sh -c`. A list of strings is always executed directly. Programs are looked up \
         in the workload's PATH.";
    "image", "an image reference", "none: a plain process", "image = \"registry/app:1.2\"", true,
        "Runs a container from this image instead of a process on the node. `run` is then optional and overrides the image's command \
         (the arguments of its entrypoint). A command line with shell syntax is run by the container's /bin/sh instead of the \
         entrypoint.";
    "container", "a table", "see its fields", "container = { pull = \"always\", mounts = [\"/srv/data:/data:ro\"] }", true,
        "Container settings for a workload with an `image`.";
    "container.pull", "missing, always or never", "missing", "container = { pull = \"always\" }", true,
        "The image pull policy: pull if the node does not have the image, also before every restart and job run, or never. A \
         rollback always returns to the image that its release recorded.";
    "container.pull_on_deploy", "true or false", "false", "container = { pull_on_deploy = true }", true,
        "Pulls the image's tag at each deploy, as `optimus deploy --pull` does. A restart keeps the release's image.";
    "container.skip_update_check", "true or false", "false", "container = { skip_update_check = true }", true,
        "Turns off the daily request to the registry that reports a newer image of the tag.";
    "container.pull_timeout", "a duration, 1s to 1h", "5m", "container = { pull_timeout = \"10m\" }", true,
        "The time after which a pull that makes no progress is aborted. A pull that advances can take up to 12 hours.";
    "container.auth", "the name of a registry login", "none", "container = { auth = \"company\" }", true,
        "The registry credentials for pulling the image. They are read from registry-auth/NAME.json in the agent's data directory. \
         The file must be readable only by its owner and contain `username` and `password`, or `identity_token`.";
    "container.auth_secret", "the name of a secret", "none", "container = { auth_secret = \"REGISTRY_LOGIN\" }", true,
        "A secret that holds USER:PASSWORD for the image's registry. The container does not receive it.";
    "container.entrypoint", "a list of strings", "the image's entrypoint", "container = { entrypoint = [\"/bin/app\"] }", true, "Overrides the image's entrypoint.";
    "container.network", "bridge, host, none, service:NAME or a name", "bridge", "container = { network = \"host\" }", true,
        "The container's network. With bridge or a named network on the node, ports are published on the node. With service:NAME, \
         the container joins the network of that service and runs on its node.";
    "container.engine_dns", "true or false", "false", "container = { engine_dns = true }", true,
        "Keeps the engine's DNS settings, for a container that serves or redirects DNS, such as a VPN client. Service names then come \
         only from /etc/hosts.";
    "container.ports", "a table of ports", "the same as on the node", "container = { ports = { http = 80 } }", true,
        "The container port for each named port. Use it for images that ignore $PORT. For UDP, write \"53/udp\" or \"53/tcp+udp\".";
    "container.bind", "an IP address, or \"node\"", "the node's setting, or all addresses", "container = { bind = \"node\" }", true,
        "The host address on which ports are published. \"node\" is the address of the replica's node. Docker bypasses ufw, so a fixed \
         port on all addresses is open to every network that the host is on.";
    "container.capabilities", "a list of Linux capabilities", "none", "container = { capabilities = [\"IPC_LOCK\"] }", true,
        "Capabilities to add to the container. The node's configuration must allow them.";
    "container.ulimits", "a table of limits", "the engine's defaults", "container = { ulimits = { nofile = [1024, 65536], memlock = -1 } }", true,
        "Resource limits, such as nofile, nproc and memlock. Each is one number, or [SOFT, HARD]. -1 means unlimited.";
    "container.hostname", "a host name", "the container's ID", "container = { hostname = \"rabbit\" }", true,
        "The container's own host name. Other workloads resolve it only if it is also in `aliases`.";
    "container.workdir", "an absolute path", "`dir`, or the image's WORKDIR", "container = { workdir = \"/app\" }", true,
        "The working directory in the container. Use it with `build`, where `dir` is the source directory.";
    "container.shm_size", "a size", "64M", "container = { shm_size = \"256M\" }", true, "The size of /dev/shm. Its contents count towards `memory`.";
    "container.tmpfs", "a table of mount options by path", "none", "container = { tmpfs = { \"/cache\" = \"size=64m,mode=1777\" } }", true,
        "In-memory file systems. Their contents count towards `memory`.";
    "container.sysctls", "a table of strings", "none", "container = { sysctls = { \"net.core.somaxconn\" = \"1024\" } }", true,
        "Kernel parameters of the container's own network and IPC namespaces.";
    "container.extra_hosts", "a list of NAME:ADDRESS", "none", "container = { extra_hosts = [\"host.docker.internal:host-gateway\"] }", true,
        "Further entries of /etc/hosts. The address host-gateway stands for the node.";
    "container.read_only", "true or false", "false", "container = { read_only = true }", true, "Whether the root file system is read-only.";
    "container.read_only_volumes", "a list of volume names", "none", "volumes = [\"shared html at /srv\"]\ncontainer = { read_only_volumes = [\"html\"] }", true,
        "The entries of `volumes` that are mounted read-only.";
    "container.subpaths", "a list of VOLUME/PATH:TARGET[:ro]", "none", "volumes = [\"shared media\"]\ncontainer = { subpaths = [\"media/movies:/movies\"] }", true,
        "Mounts a directory of one of `volumes`, and creates it if it is missing. The path cannot contain `..` or a symlink. The node's \
         agent must run as root.";
    "container.init", "true or false", "false", "container = { init = true }", true,
        "Runs the engine's init as process 1, which forwards signals and reaps orphaned processes.";
    "container.tty", "true or false", "false", "container = { tty = true }", true,
        "Gives the program a terminal. Its logs then do not distinguish standard output from standard error.";
    "container.stdin_open", "true or false", "false", "container = { stdin_open = true }", true, "Keeps standard input open, so that a program that reads it does not exit.";
    "container.drop_capabilities", "a list of Linux capabilities, or ALL", "none", "container = { drop_capabilities = [\"ALL\"] }", true,
        "Capabilities to remove from the engine's default set.";
    "container.groups", "a list of group names or numbers", "none", "container = { groups = [\"video\"] }", true, "Supplementary groups of the container's user.";
    "container.new_privileges", "true or false", "false", "container = { new_privileges = true }", true,
        "Lets setuid programs such as sudo gain privileges in the container. It has no effect in a strict sandbox, or if the security \
         policy forbids root.";
    "container.privileged", "true or false", "false", "container = { privileged = true }", true,
        "Gives the container all capabilities and devices. The node must list \"privileged\" in `container.allow`.";
    "container.host_devices", "a list of SOURCE[:TARGET[:PERMISSIONS]]", "none", "container = { host_devices = [\"/dev/net/tun\"] }", true,
        "Device files of the node. The node must list \"devices\" in `container.allow`. For GPUs, use `devices`.";
    "container.host_pid", "true or false", "false", "container = { host_pid = true }", true,
        "Shares the node's process namespace. The node must list \"host-pid\" in `container.allow`.";
    "container.host_root", "true or false", "false", "container = { host_root = true, mounts = [\"/:/host:ro\"] }", true,
        "Allows a read-only mount of /, or of another parent of the agent's data directory. Optimus's own directories and the engine's \
         socket are hidden in it. The node must list \"host-root\" in `container.allow`.";
    "container.shared_paths", "a list of host paths", "none", "container = { mounts = [\"/mnt/nfs/media:/media\"], shared_paths = [\"/mnt/nfs\"] }", true,
        "Host paths that every node shares, such as NFS mounts. Any other writable host path keeps its users on one node.";
    "container.image_volumes", "true", "true for a new service, and for one that has written there", "container = { image_volumes = true }", true,
        "Keeps the data at each path that the image declares as a VOLUME and that no mount covers. A service with one replica gets an \
         ordinary volume for it. With several replicas, each gets an engine volume, which stays on its node and is not backed up.";
    "container.image_health", "true or false", "false", "container = { image_health = true }", true,
        "Uses the image's HEALTHCHECK, if it has one, instead of `health`. A replica gets no traffic while it fails, so a Compose service \
         needs this only if another one waits for it with `service_healthy`.";
    "container.mounts", "a list of SOURCE:TARGET[:ro]", "none", "container = { mounts = [\"/srv/data:/data:ro\", \"cache:/cache\"] }", true,
        "Node paths, project files or named volumes to mount in the container. A node path must exist. A file or directory that \
         starts with ./ is uploaded with the deploy, and each replica gets its own copy. A volume is created on first use, belongs to the \
         project's environment, and is never deleted automatically.";
    "build", "\"auto\", false, a command line, a list of them, or a table", "none: the source runs without a build", "build = \"auto\"", true,
        "Builds the source on a node and runs the result. \"auto\" detects the build from `dir` (see `optimus init --explain`). \
         Command lines replace the detected steps. false disables the build, for use in an overlay. In a table, omitted fields keep \
         their detected values.";
    "build.language", "go, rust, java, dotnet, python, ruby, php, deno, node, docker, static or shell", "detected", "build = { language = \"node\" }", true, "The language of the source. Set it when detection is ambiguous.";
    "build.steps", "a command line, or a list of them", "detected", "build = { steps = [\"npm ci\", \"npm run build\"] }", true, "The build commands. They run in order in the source directory.";
    "build.dockerfile", "a path inside the source directory", "none", "build = { dockerfile = \"Dockerfile\" }", true, "Builds an image from this Dockerfile and runs it.";
    "build.dockerfile_inline", "the text of a Dockerfile", "none", "build = { dockerfile_inline = \"FROM nginx\\nCOPY . /srv\" }", true, "Builds an image from this text instead of a file.";
    "build.target", "the name of a stage", "the last stage", "build = { dockerfile = \"Dockerfile\", target = \"runtime\" }", true, "The stage of the Dockerfile to build.";
    "build.args", "a table of values", "none", "build = { dockerfile = \"Dockerfile\", args = { VERSION = \"1.2\" } }", true, "Build arguments for the Dockerfile. They are added to `build.env`.";
    "build.tools", "a list of programs with versions", "detected", "build = { tools = [\"python >= 3.12\", \"ffmpeg\"] }", true, "Tools to add to the detected ones, or other versions of them. A name that is not a runtime or a build tool is a conda-forge package, which the node provides in the build and at run time. `optimus nodes` shows the tools of each node (toolchain.NAME).";
    "build.env", "a table of values", "detected", "build = { env = { NODE_OPTIONS = \"--max-old-space-size=4096\" } }", true, "Environment variables for the build steps. A Dockerfile receives them as build arguments.";
    "build.secrets", "a list of secret names", "none", "build = { secrets = [\"NPM_TOKEN\"] }", true, "Secrets for the build: variables for the steps, or `RUN --mount=type=secret` in a Dockerfile. They are masked in the log, and a build whose output contains one fails.";
    "build.exclude", "a list of paths", "detected", "build = { exclude = [\"tests\", \"target\"] }", true, "Files and directories to exclude from the build output because they are not needed at runtime.";
    "build.network", "internet or none", "internet", "build = { network = \"none\" }", true, "Network access for the build steps. The node's own services are never reachable.";
    "build.caches", "false", "kept", "build = { caches = false }", true,
        "By default, a build reuses what earlier builds on the same node downloaded, installed and compiled. false disables these \
         caches.";
    "build.timeout", "a duration, 1s to 24h", "15m", "build = { timeout = \"30m\" }", true, "The timeout for all build steps together.";
    "build.cpu", "cores, 0.01 to 4096", "2", "build = { cpu = 4 }", true, "The CPU limit of the build.";
    "build.memory", "a size, at least 16M", "2G", "build = { memory = \"4G\" }", true, "The memory limit of the build.";
    "build_variables", "a list of variable names", "none", "build_variables = [\"SITE_URL\"]", true,
        "Variables of `env` that the build also receives. Those with a framework's prefix, such as VITE_ or NEXT_PUBLIC_, need no entry. \
         Changing one rebuilds the workload. Secrets need `build.secrets`.";
    "dir", "a path on the node", "the directory of the project file", "dir = \"/srv/web\"", true,
        "The working directory. A relative path is resolved from the directory of the project file. For a container, it is an \
         absolute path in the container and defaults to the image's working directory. With `build`, it is the source directory.";
    "env", "a table of values", "empty", "env.LOG_LEVEL = \"info\"\nenv.WORKERS = 4", true,
        "Environment variables of the process. Nothing is inherited. They are set in this order: PATH, HOME, USER, LANG, TMPDIR and \
         (with a port) WEB_CONCURRENCY; then these variables; then PORT, PORT_<NAME> and OPTIMUS_*. A value can refer to a secret with \
         `{{ secret.NAME }}` or `{{ secret.NAME | urlencode }}`, and to a service of the same environment with `{{ services.NAME }}` \
         (host:port), `{{ services.NAME.host }}` or `{{ services.NAME.port }}`. `{{ services.NAME.public_url }}` is the URL that visitors \
         use, `{{ services.NAME.public_host }}` is its host, and `{{ services.NAME.own_port }}` is the port that the service listens on. `{{ databases.NAME.url }}` is the connection \
         URL of a database, whose parts are `host`, `port`, `user`, `password` and `name`. Any other braces are text.";
    "env_defaults", "a table of values", "empty", "env_defaults.PAYMENT_MODE = \"sandbox\"", true,
        "Variables that apply unless `env`, a shared variable or one of the workload's secrets has the same name. `optimus init` \
         writes the values of Heroku's app.json here.";
    "user", "a user on the node", "the agent's default for workloads", "user = \"www-data\"", true,
        "The user that the process runs as. For a container, it is a user in the image or UID:GID, and defaults to the image's user.";
    "replicas", "0 to 10000, or a range", "the current count; initially 1", "replicas = 3", true,
        "The number of replicas. If omitted, a deploy keeps the count set by `optimus scale`. A range such as \"2..10\" turns on \
         autoscaling for a service. With a minimum of 0, a web service stops when it is idle and starts on the next request.";
    "autoscale", "a table", "a CPU target of 70%", "replicas = \"2..10\"\nautoscale = { request_rate = 50 }", true,
        "The autoscaling targets of a service whose `replicas` is a range. With several targets, the highest replica count wins.";
    "autoscale.cpu", "1 to 85", "70, unless another target is set", "replicas = \"2..10\"\nautoscale = { cpu = 60 }", true,
        "The target CPU usage, in percent of the `cpu` request.";
    "autoscale.memory", "1 to 85", "none", "replicas = \"2..10\"\nautoscale = { memory = 80 }", true,
        "The target memory usage, in percent of the memory limit. It suits only programs that use less memory when they share the load.";
    "autoscale.request_rate", "a number", "none", "replicas = \"2..10\"\nautoscale = { request_rate = 50 }", true,
        "The target requests per second of each replica, as counted by the ingress.";
    "autoscale.concurrency", "a number", "none", "replicas = \"2..10\"\nautoscale = { concurrency = 10 }", true,
        "The target number of requests that each replica works on at a time, until it sends the response headers.";
    "autoscale.down_after", "a duration", "5m", "replicas = \"2..10\"\nautoscale = { down_after = \"15m\" }", true,
        "How long the load must stay low before replicas are removed.";
    "autoscale.idle_after", "a duration", "15m", "replicas = \"0..10\"\nautoscale = { idle_after = \"1h\" }", true,
        "How long a service with a minimum of 0 must have no request before it stops.";
    "autoscale.schedules", "a list of tables", "none",
        "replicas = \"2..10\"\nautoscale = { schedules = [{ window = \"08:00-18:00\", days = \"mon-fri\", timezone = \"Europe/Berlin\", min = 4 }] }", true,
        "Times of day with a higher minimum. Each has a `window` and a `min`, and optionally `days` (as in cron; every day by \
         default) and a `timezone` (UTC by default).";
    "port", "\"auto\" or 1 to 65535", "none", "port = \"auto\"", true,
        "The port that the process listens on. \"auto\" assigns a free port on the node and passes it in $PORT; only the \
         cluster can reach it. A number is a fixed port, which is open to the outside, and only one replica fits on a node.";
    "ports", "a table of ports", "none", "ports = { http = \"auto\", admin = 9000 }", true,
        "Several named ports, instead of `port`. Each is passed in $PORT_<NAME>, and the first also in $PORT.";
    "health", "\"/path\", \"tcp\", \"none\" or a table", "an answer or an open port; \"none\" without a port", "health = \"/healthz\"", true,
        "The readiness check. A path is requested with HTTP GET and must return a status from 200 to 399; redirects are not \
         followed. Only ready replicas get traffic and count in a deployment. By default, a web service is ready once it has \
         answered an HTTP request, and any other service once its port is open. \"tcp\" requires only the open port.";
    "health.http", "a path", "none", "health = { http = \"/healthz\" }", true, "The path to request with HTTP GET.";
    "health.https", "a path", "none", "health = { https = \"/healthz\" }", true, "The path to request with HTTP GET over TLS. The certificate is not verified, because the request does not leave the node.";
    "health.host", "a host name", "127.0.0.1 and the port", "health = { http = \"/\", host = \"shop.example\" }", true, "The `Host` header of the request, for programs that only respond to their own host name.";
    "health.tcp", "true", "none", "health = { tcp = true }", true, "Ready when the port accepts a connection.";
    "health.grpc", "a service name", "none", "health = { grpc = \"\" }", true, "Ready when the standard gRPC health check returns SERVING for this service. An empty name checks the whole server.";
    "health.command", "a command line, or a list of strings", "none", "health = { command = [\"./check\"] }", true, "Ready when the command exits with code 0 inside the replica.";
    "health.port", "the name of a port", "the first port", "health = { http = \"/healthz\", port = \"admin\" }", true, "The port to check.";
    "health.interval", "a duration", "2s", "health = { http = \"/\", interval = \"5s\" }", true,
        "The time between checks. A new replica is checked more often until its first success.";
    "health.timeout", "a duration", "1s", "health = { http = \"/\", timeout = \"3s\" }", true, "The timeout for one check.";
    "health.grace", "a duration", "10s", "health = { http = \"/\", grace = \"30s\" }", true, "The grace period after the start, during which failures are ignored.";
    "health.healthy_after", "1 to 100", "1", "health = { http = \"/\", healthy_after = 2 }", true, "The number of consecutive successes after which the replica is healthy.";
    "health.unhealthy_after", "1 to 100", "3", "health = { http = \"/\", unhealthy_after = 5 }", true, "The number of consecutive failures after which the replica is unhealthy.";
    "liveness", "\"/path\", \"tcp\" or a table like `health`", "none", "liveness = \"/livez\"", true,
        "The liveness check, which detects a stuck replica. The replica is restarted after `unhealthy_after` consecutive failures. \
         Takes the same table as `health`.";
    "cpu", "cores (0.001 to 4096), a range of cores, or \"auto\"", "0.25", "cpu = \"0.1..2\"", true,
        "CPU in cores, as request..limit. The request is reserved during scheduling and sets the replica's share of a busy node. At the \
         limit, which is at least 0.01, the replica is throttled. A single number sets both, and a limit of `max` is none but the environment's maximum. `auto` is the environment's default, or \
         else 0.05..2 within the environment's maximum.";
    "memory", "a size, or a range of sizes", "\"128M\"; \"128M..512M\" with `build` or `cpu = \"auto\"`", "memory = \"128M..256M\"", true,
        "Memory, as request..limit. Above the limit, the kernel kills the process (out of memory). A single size sets both, and a limit of `max` is none but the environment's maximum. \
         The environment's default takes precedence over this one, which is also lowered to the environment's maximum.";
    "pids", "1 to 4194304", "512", "pids = 64", true, "The maximum number of processes and threads.";
    "io", "a table", "no limits", "io = { read = \"100M\", write = \"50M\" }", true,
        "Per-second limits for reading from and writing to the node's disk. Buffered writes, which the kernel flushes from the page \
         cache later, count only on nodes with cgroup v2.";
    "io.read", "a size, at least 64K", "no limit", "io = { read = \"100M\" }", true, "The maximum bytes read per second.";
    "io.write", "a size, at least 64K", "no limit", "io = { write = \"50M\" }", true, "The maximum bytes written per second.";
    "io.read_ops", "a number", "no limit", "io = { read_ops = 1000 }", true, "The maximum read operations per second (IOPS).";
    "io.write_ops", "a number", "no limit", "io = { write_ops = 500 }", true, "The maximum write operations per second (IOPS).";
    "restart", "a table", "see its fields", "restart = { delay = \"1s\", delay_max = \"1m\" }", true,
        "The restart policy. A service is restarted immediately the first time (after 1 s for a failed liveness check), then with exponential backoff.";
    "restart.when", "always or on-failure", "always", "restart = { when = \"on-failure\" }", true,
        "With on-failure, a replica that exits with status 0 is complete, and runs again only with the next release or restart. It is still \
         restarted if it has a readiness check, had run for over an hour, or exited while the agent or the container engine was down.";
    "restart.delay", "a duration", "1s", "restart = { delay = \"500ms\" }", true, "The delay before the second consecutive restart. It doubles with each further restart.";
    "restart.delay_max", "a duration", "1m", "restart = { delay_max = \"5m\" }", true,
        "The maximum restart delay. From the 20th consecutive restart, the delay is at least 5s.";
    "restart.reset_after", "a duration", "1m", "restart = { reset_after = \"10m\" }", true,
        "The backoff is reset after the process has run for this long, and for at least 5s.";
    "stop", "a table", "see its fields", "stop = { signal = \"INT\", grace = \"30s\" }", true, "How a replica is stopped.";
    "stop.signal", "TERM, INT, QUIT, HUP, USR1 or USR2", "TERM, or the image's STOPSIGNAL", "stop = { signal = \"QUIT\" }", true, "The signal sent to stop the process.";
    "stop.grace", "a duration, at most 1h", "10s; 30s for the processes of a Procfile", "stop = { grace = \"30s\" }", true, "The time that the whole process group has to exit after the stop signal. What remains is then killed.";
    "update", "\"rolling\", \"canary\", \"blue-green\" or a table", "\"rolling\"", "update = { parallel = 2, deadline = \"5m\" }", true,
        "How a new release is rolled out. Replicas are replaced a few at a time. The new replica starts first, unless a fixed port \
         prevents it. If there is no progress before the deadline, the previous release is restored.";
    "update.strategy", "rolling, canary or blue-green", "rolling", "update = { strategy = \"canary\" }", true,
        "`rolling` replaces replicas a few at a time. `canary` first tests the release on a few replicas with a share of the \
         traffic. `blue-green` starts a full set of new replicas, switches all traffic at once and keeps the old set for a while.";
    "update.parallel", "1 to 1000", "1", "update = { parallel = 5 }", true, "The number of replicas to update at a time.";
    "update.percent", "1 to 100", "none", "update = { percent = 20 }", true, "The percentage of a daemon's matching nodes to update at a time, rounded up. Use it instead of `parallel`.";
    "update.deadline", "a duration", "2m", "update = { deadline = \"10m\" }", true, "The progress deadline: the maximum time without another replica becoming ready. Time spent downloading an image or artifact \
     does not count.";
    "update.min_ready", "a duration", "0s; 1s without a health check", "update = { min_ready = \"10s\" }", true, "How long a new replica must stay ready before it counts as available. A value other than the default replaces the startup check.";
    "update.max_surge", "a replica count or a percentage", "same as `parallel`", "update = { max_surge = \"25%\" }", true, "The maximum number of replicas above the desired count during an update. With 0, each replica has exited before its replacement starts.";
    "update.max_unavailable", "a replica count or a percentage", "0; same as `parallel` if a new replica cannot run alongside the old one", "update = { max_unavailable = 1 }", true, "The maximum number of unavailable replicas during an update.";
    "update.canary", "a replica count or a percentage", "1", "update = { strategy = \"canary\", canary = \"10%\" }", true, "The number of canary replicas, which run the new release first.";
    "update.steps", "a list of tables with weight and bake", "one step of 10% for 1m", "update = { strategy = \"canary\", steps = [{ weight = 5, bake = \"1m\" }, { weight = 50, bake = \"5m\" }] }", true, "The canary steps. Each sends `weight` percent of the traffic to the canaries for the `bake` time. If a canary fails during a \
     step, the deployment is rolled back.";
    "update.hold", "a duration", "1m", "update = { strategy = \"blue-green\", hold = \"10m\" }", true, "How long the old replicas keep running after a blue-green switch, so that a rollback is instant.";
    "update.auto_promote", "true or false", "true", "update = { strategy = \"canary\", auto_promote = false }", true, "Whether a healthy release is promoted automatically. If false, the deployment waits for `optimus promote`.";
    "update.auto_rollback", "true or false", "true", "update = { auto_rollback = false }", true, "Whether a release is rolled back automatically if it fails, or if it starts to crash-loop within 5 minutes of its deployment. If false, everything is left as it is for inspection.";
    "after", "a list of workloads", "none", "after = [\"db\"]", true,
        "Dependencies: a deployment starts only when these workloads in the same environment are ready. A service needs all its \
         replicas ready, a daemon must be ready on each of its nodes, and a job needs a successful run of its release.";
    "release_command", "a command line, or a table with `run` and its options", "none", "release_command = \"python3 manage.py migrate\"", true,
        "A command that runs once per deployment, on one node, before the first replica of the new release starts. If it fails, the \
         deployment fails and nothing else is changed.";
    "release_command.run", "a command line, or a list of strings", "none", "release_command = { run = \"./migrate\", timeout = \"1h\" }", true, "The command to run.";
    "release_command.timeout", "a duration, at most 24h", "10m", "release_command = { run = \"./migrate\", timeout = \"1h\" }", true, "The timeout for the command.";
    "release_command.rehearse", "true or false", "false", "release_command = { run = \"./migrate\", rehearse = true }", true,
        "Whether each deploy of new code first runs the command on a copy of the managed PostgreSQL that `env` refers to. The deploy \
         stops if the command fails, locks a table for too long, or breaks the current release.";
    "release_command.lock_limit", "a duration, at most 24h", "5s", "release_command = { run = \"./migrate\", rehearse = true, lock_limit = \"30s\" }", true,
        "The longest time for which a rehearsed command may block the reads or writes of a table.";
    "disconnect", "a table", "none: replicas on an unreachable node are marked lost immediately", "disconnect = { lost_after = \"10m\" }", true,
        "How replicas on an unreachable node are handled. They are replaced immediately, but can resume if the node reconnects \
         within `lost_after`.";
    "disconnect.lost_after", "a duration", "required", "disconnect = { lost_after = \"10m\" }", true, "The time after which a disconnected replica is marked lost. A lost replica is stopped when its node reconnects.";
    "disconnect.keep", "\"original\" or \"newest\"", "original", "disconnect = { lost_after = \"10m\", keep = \"newest\" }", true, "Which replica to keep when the node reconnects: the original or its replacement. An original that is unhealthy or from an older \
     release is never kept.";
    "logs", "a table", "see its fields", "logs = { size = \"64M\" }", true, "Log retention for each replica on its node.";
    "logs.size", "a size, at least 64K", "32M", "logs = { size = \"64M\" }", true, "The maximum log size per replica. The oldest logs are deleted first, and rotated logs are compressed.";
    "logs.age", "a duration, 1m to a year", "7d in the log history, and no limit on the node", "logs = { age = \"14d\" }", true,
        "The maximum age of logs, on the node and in the log history. Deletion may lag by up to a quarter of this duration.";
    "logs.mask", "true or false", "true", "logs = { mask = false }", true,
        "Replaces the values of the workload's secrets with `***` in its logs and in the output of its health checks. Values shorter \
         than 6 bytes are not masked.";
    "secrets", "a list of names, or \"all\"", "none", "secrets = [\"DATABASE_URL\"]", true,
        "Secrets of the environment, passed to the process as variables with the same names. A deploy is rejected until all of them \
         exist (`optimus secret set DATABASE_URL`). A release keeps the secret versions it was deployed with. \"all\" means all \
         secrets that the environment has at a deploy or a restart.";
    "files", "a table of files", "none", "files = { \"greeting.txt\" = \"hello from {{ node.name }}\\n\" }", true,
        "Config files rendered for each replica, kept in memory and readable only by its user. OPTIMUS_FILES is their directory. \
         Text is a Jinja template with the variables `env`, `secret.NAME`, `port`, `ports`, `replica`, `node`, `project`, \
         `environment`, `workload` and `services.NAME`. `services.NAME` lists the serving replicas of another workload in the \
         environment, each with `address` and `port`. An undefined value is an error. `optimus config` shows the rendered files.";
    "files.template", "a path inside the project directory", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\" }", true, "The template file. It is read at deploy time.";
    "files.text", "text", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\" }", true, "The inline template.";
    "files.secret", "the name of a secret", "none", "files.\"tls.key\" = { secret = \"TLS_KEY\" }", true, "The secret to use as the file's content. Unlike with `secrets`, it is not set as an environment variable.";
    "files.at", "an absolute path", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\", at = \"/etc/app.conf\" }", true, "An additional path where the file is mounted in the replica, for programs that need a fixed location.";
    "files.variables", "true or false", "false", "files.database = { text = \"DATABASE_URL=postgres://app:{{ secret.DB_PASSWORD }}@{{ services.db[0].address }}:{{ services.db[0].port }}/shop\", variables = true }", true,
        "Also sets each NAME=value line of the file as an environment variable. Use it for a variable that contains another \
         workload's address, or a secret within other text.";
    "files.on_change", "restart, nothing, HUP, USR1 or USR2", "restart", "files.\"tls.key\" = { secret = \"TLS_KEY\", on_change = \"HUP\" }", true,
        "What to do when the file's content changes while the replica runs, because a secret or the replicas of a service changed: \
         restart the replica, rewrite the file and send the signal, or only rewrite the file.";
    "arch", "an architecture, or a list of them", "any", "arch = \"amd64\"", true, "The CPU architectures that the workload supports, such as amd64 or arm64. Replicas run only on matching nodes.";
    "constraints", "a list of rules", "none", "constraints = [\"label.zone in a, b\", \"kernel.version >= 5.10\"]", true,
        "Rules that a node must all satisfy, each written as ATTRIBUTE OPERATOR VALUE. Attributes are `label.NAME`, `node.NAME` \
         (arch, name, pool, cpu, memory, disk, ...) and those that agents detect (`kernel.version`, `os.name`, `driver.NAME`, \
         `attr.NAME`; see `optimus nodes`). Operators: = != < <= > >= (compared as versions; 16G is a size), ~ !~ (regular \
         expression), in, not in, contains (a comma-separated list), version (a range: `version >= 1.2, < 2`), exists, not exists.";
    "affinity", "a list of weighted rules", "none", "affinity = [\"+50 label.disk = ssd\", \"-20 label.zone = c\"]", true,
        "Node preferences, each written as a weight from -100 to 100 followed by a rule. A node that matches no rule is still used \
         if there is no better one.";
    "anti_affinity", "a list of workloads", "none", "anti_affinity = [\"batch\"]", true,
        "Workloads in the same project and environment whose nodes are avoided where possible. Replicas of the same workload are \
         spread across nodes by default.";
    "spread", "a list of attributes", "none", "spread = [\"label.zone\", \"label.rack r1 70%, r2 30%\"]", true,
        "Node attributes to spread the replicas across, evenly or by the given percentages. Any remaining percentage goes to all \
         other values.";
    "distinct_hosts", "true or false", "false", "distinct_hosts = true", true, "Places at most one replica on each node.";
    "exclusive", "true or false", "false", "exclusive = true", true,
        "Guarantees that a replica and its replacement never run at the same time, even during node or network failures. The old \
         replica stops before the new one starts, including in a deployment. A replica is killed if its node cannot reach any server \
         for 8s. Its replacement starts on another node 15s after the last contact with the old node.";
    "pool", "a name", "default", "pool = \"gpu\"", true, "The node pool to run in. Use `optimus nodes pool` to assign a node to a pool.";
    "priority", "0 to 100", "50", "priority = 80", true,
        "The scheduling priority: higher values are placed first. If there is no capacity, the workload may preempt replicas whose \
         priority is at least 10 lower. As few as possible are preempted, lowest priority first.";
    "disk", "a size", "none", "disk = \"10G\"", true, "Disk space reserved on the node during scheduling. It also limits a process's \
     private tmp directory: a warning is reported at 90%, and above the limit the replica is restarted with an empty directory.";
    "devices", "a list of device requests", "none", "devices = [\"2 nvidia/gpu where memory >= 16G\"]", true,
        "Node devices assigned exclusively to each replica: [COUNT] KIND [where ATTRIBUTE OPERATOR VALUE and ...]. A kind is `gpu`, \
         `nvidia/gpu` or `nvidia/gpu/NAME`.";
    "volume", "a volume, as a string or a table", "none", "volume = { name = \"data\", path = \"/var/lib/shop\", size = \"10G\" }", true,
        "A single volume for the replicas. For several volumes and more details, see `volumes`, where each entry is a string or a \
         table like this one.";
    "volume.name", "a name", "required", "volume = { name = \"data\" }", true, "The name of the volume within its environment.";
    "volume.path", "an absolute path, or a path in a process's working directory", "the volume's directory on the node", "volume = { name = \"data\", path = \"/var/lib/shop\" }", true, "The mount path in the replicas.";
    "volume.size", "a size, at least 1M", "no limit", "volume = { name = \"data\", size = \"10G\" }", true, "The size limit of the volume.";
    "volume.shared", "true or false", "false", "volume = { name = \"data\", shared = true }", true, "Whether several replicas can use the volume at the same time.";
    "volumes", "a list of volumes", "none", "volumes = [\"data at /var/lib/shop\"]", true,
        "The volumes that the replicas use, with optional mount paths: NAME or NAME at PATH. For a process, a relative path such as \
         `media at media` is inside its working directory, and the source's files there seed a new volume. \
         `data at file shop.db` keeps one file, with its journals if it is a database. With `build`, a deploy adds volumes for the \
         uploads and SQLite files that it detects, unless the list is empty. `data 10G` sets a size limit: \
         a warning is reported at 90%, and a file system with project quotas rejects writes above the limit. Replicas run on the \
         node that has the volumes, and OPTIMUS_VOLUME_NAME contains each volume's path. Only one replica of a service can use a \
         volume at a time, so an update stops the old replica first; `shared NAME` allows several. Jobs can use a volume at the same \
         time as a service. A volume is created on the node where its first replica is placed.";
    "actions", "a table of command lines", "none", "actions = { migrate = \"./manage.py migrate\" }", true,
        "Named commands that can be run in a replica: `optimus action web-0 migrate`. Users can be allowed to run actions without \
         permission to run arbitrary commands.";
    "sidecars", "a table of command lines, or of tables with run and ready", "none", "sidecars = { proxy = { run = \"./proxy\", ready = \"./check-proxy\" } }", true,
        "Programs that run alongside the main process in each replica, with the same user, limits, environment and logs. They start \
         before the main process, stop after it, and are restarted if they exit. With `ready`, the main process waits until that \
         command exits with code 0; the command is retried until then. In a container, sidecars require /bin/sh and are killed \
         together with the main process.";
    "before", "a command line, or a list of them", "none", "before = [\"./wait-for-db\", \"./migrate\"]", true,
        "Init commands that run in order in each replica before the main process, in the same directory and with the same limits. If \
         one fails, the replica fails to start. In a container, they require /bin/sh. Use `release_command` for commands that must \
         run once per deployment.";
    "before_stop", "a command line, or a list of strings", "none", "before_stop = \"./drain\"", true,
        "A pre-stop hook that runs in the replica before the stop signal is sent. Its run time counts toward `stop.grace`.";
    "after_stop", "a command line, or a list of strings", "none", "after_stop = \"./clean-up\"", true,
        "A post-stop hook that runs once on the replica's node, after all its processes have exited and it will not restart there. \
         This happens when the replica is stopped or moved, or when a job succeeds or fails. The hook runs like the replica, with \
         its files and volumes, for at most 10 minutes. The replica counts as stopping until the hook ends.";
    "sandbox", "default, strict or none", "default", "sandbox = \"strict\"", true,
        "The sandbox profile for a replica's processes. `default` blocks system administration calls and creating namespaces, and \
         drops most of root's capabilities. `strict` also blocks writes outside the private tmp directory and volumes, drops all \
         capabilities, and prevents inspecting other processes. `none` applies only the user and resource limits; 32-bit programs \
         and io_uring need it. In a container, `default` is the engine's default profile, and `strict` allows writes only to /tmp \
         and volumes.";
    "identity", "a table of audiences", "none", "identity = { vault = \"https://vault.example.com\" }", true,
        "Workload identity: the audiences that a replica can authenticate to. For each audience, $OPTIMUS_IDENTITY_NAME is the path \
         of a file with a signed token. The token is valid for an hour and is rotated every 15 minutes, so read the file on each use.";
    "backup", "a cron expression, a table or false", "daily, or hourly to the cluster's bucket if it has one", "volumes = [\"data\"]\nbackup = \"0 3 * * *\"", true,
        "Backs up the workload's volumes. Backups are encrypted, deduplicated and readable with plain restic. Use `optimus backup` \
         to list and restore them.";
    "backup.schedule", "a five-field cron expression", "daily, or hourly with the cluster's bucket; none with consistency = stopped", "volumes = [\"data\"]\nbackup = { schedule = \"0 */6 * * *\" }", true,
        "The cron schedule of automatic backups.";
    "backup.missed", "skip or run_once", "run_once", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", missed = \"skip\" }", true,
        "What to do with backups that missed their scheduled minute because the cluster had no leader: skip them, or run only the \
         latest one.";
    "backup.window", "a time range, FROM-UNTIL", "all day", "volumes = [\"data\"]\nbackup = { schedule = \"0 * * * *\", window = \"22:00-06:00\" }", true,
        "The daily window in which automatic tasks may start: backups, copies, verification, restore tests and pruning. Tasks that \
         become due outside it wait until it opens; of several waiting backups, only the latest runs. Running tasks continue, and \
         manual tasks start immediately.";
    "backup.timezone", "an IANA name", "UTC", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true, "The time zone of the schedule.";
    "backup.jitter", "a duration", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", jitter = \"1h\" }", true,
        "The maximum delay added to each backup, so that workloads do not all start their backups at the same time.";
    "backup.volumes", "a list of volumes", "all volumes of the workload", "volumes = [\"data\"]\nbackup = { volumes = [\"data\"] }", true, "The volumes to back up.";
    "backup.directories", "a list of absolute paths", "none", "backup = { directories = [\"/srv/uploads\"] }", true,
        "Directories on the node to back up in addition to any volumes. The node's operator must allow them for the project in \
         `node.toml`, unless an administrator has run `optimus backup include`.";
    "backup.tolerate", "a list of paths in a backup", "none", "volumes = [\"data\"]\nbackup = { tolerate = [\"/data/cache\"] }", true,
        "Paths under which unreadable files are skipped. `optimus status` then reports the latest backup as partial. An unreadable \
         file anywhere else fails the backup.";
    "backup.exclude", "a list of paths in a backup", "none", "volumes = [\"data\"]\nbackup = { exclude = [\"/data/cache\"] }", true,
        "Paths to exclude from backups. For a directory, its contents are excluded, so it is restored empty.";
    "backup.keep", "a table with last, hourly, daily, weekly, monthly, yearly and within", "the last 3, 7 daily, 4 weekly, 6 monthly", "volumes = [\"data\"]\nbackup = { keep = { last = 3, daily = 14 } }", true,
        "The retention policy. `last` keeps that many of the latest backups. `hourly`, `daily` and so on keep the last backup of \
         that many periods that have one. `within` keeps all backups newer than a duration. The latest backup is never removed.";
    "backup.wal_retention", "a duration", "at least 14d, and more while the WAL takes less than a tenth of its disk", "volumes = [\"data\"]\nbackup = { continuous = \"sqlite\", wal_retention = \"14d\" }", true,
        "How far back point-in-time recovery reaches (at least 1d). Older WAL is deleted, also when the value is lowered. Older \
         backups stay for as long as `backup.keep` says, and restore the moment at which they were taken.";
    "backup.consistency", "frozen, stopped or live", "frozen", "volumes = [\"data\"]\nbackup = { consistency = \"live\" }", true,
        "`frozen` reads everything, then briefly freezes the replicas and rereads what changed, so that the backup is \
         crash-consistent. `stopped` stops the workload first and starts it afterwards, for databases that write to memory-mapped \
         files (LMDB). `live` reads each file while the workload runs, which is not safe for databases.";
    "backup.pre", "a command line, or a list of strings", "none", "volumes = [\"data\"]\nbackup = { pre = \"pg_dumpall -f /data/dump.sql\" }", true,
        "A command that runs in a replica before the backup, for at most 10 minutes. If it fails, the backup fails.";
    "backup.post", "a command line, or a list of strings", "none", "volumes = [\"data\"]\nbackup = { post = \"rm /data/dump.sql\" }", true,
        "A command that runs in a replica after the backup, even if the backup failed.";
    "backup.to", "an absolute path on the node, node:NAME, or s3://BUCKET/PREFIX", "next to the volumes", "volumes = [\"data\"]\nbackup = { to = \"node:backup-1\" }", true,
        "The backup destination: a directory (for example on another disk or a network drive), another node, or an S3 bucket \
         (`?endpoint=URL&region=NAME`). A bucket uses the environment's secrets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.";
    "backup.secondary_destinations", "a list of destinations like `backup.to`", "none", "volumes = [\"data\"]\nbackup = { secondary_destinations = [\"s3://acme-backups/optimus\"] }", true,
        "Secondary destinations that each completed backup is copied to. `optimus backup` shows which copies are still missing.";
    "backup.continuous", "postgres or sqlite", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", continuous = \"postgres\" }", true,
        "Archives the database's write-ahead log (WAL) between backups, for point-in-time recovery. PostgreSQL must push its WAL \
         with archive_command = 'optimus wal push %p'; in a container, it must write the files to $OPTIMUS_WAL. The WAL of SQLite \
         databases in the volumes is read as it is written, which requires journal_mode = wal.";
    "backup.dump", "a command line, or a list of strings", "none", "backup = { schedule = \"0 3 * * *\", dump = \"pg_dumpall --clean\" }", true,
        "Runs this command in a replica and backs up its standard output instead of volumes. If it fails, the backup fails.";
    "backup.load", "a command line, or a list of strings", "none", "backup = { dump = \"pg_dumpall --clean\", load = \"psql -f - postgres\" }", true,
        "The command that restores a dump. It runs in a running replica and reads the output of `dump` from standard input.";
    "backup.restore_test", "a duration, or a table with every, check and within", "none", "volumes = [\"data\"]\nbackup = { restore_test = { every = \"7d\", check = \"./check-data\" } }", true,
        "How often to run a restore test, which restores a backup to a scratch directory. It uses the latest backup, and \
         occasionally an older one. The `check` command then verifies the data, with the timeout `within` (30m). It runs like a \
         replica of the workload, without its ports, and with the restored volumes at their usual paths.";
    "backup.rate", "a size", "none", "volumes = [\"data\"]\nbackup = { to = \"node:backup-1\", rate = \"5M\" }", true,
        "The maximum bytes per second sent to another node or a bucket.";
    "backup.cpu", "a number of cores", "no limit", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", cpu = 0.5 }", true,
        "The CPU limit for backup tasks. It does not apply while replicas are frozen, or to restores, restore tests and SQLite WAL \
         archiving.";
    "backup.io", "a table like `io`", "no limits", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", io = { read = \"50M\" } }", true,
        "The I/O limits for backup tasks on the disk that has the volumes, if the kernel supports them. They do not apply while \
         replicas are frozen, or to restores, restore tests and SQLite WAL archiving.";
    "backup.rpo", "a duration", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", rpo = \"25h\" }", true,
        "The recovery point objective (RPO): the maximum acceptable data loss. If the latest backup is older, `optimus status` and \
         an event report it.";
    "backup.failover_after", "a duration", "none: no automatic failover", "volumes = [\"data\"]\nexclusive = true\nbackup = { schedule = \"0 * * * *\", to = \"node:backup-1\", rpo = \"2h\", failover_after = \"2m\" }", true,
        "Restores the volumes from their backups on another node, and starts the service there, when their node has been down for \
         this long (at least 10s). Changes since the latest recovery point are lost, so the failover is refused if that is more than \
         `backup.rpo`. It requires `exclusive` and a destination on another node or in a bucket. The service never moves back.";
    "backup.rto", "a duration", "none", "volumes = [\"data\"]\nbackup = { restore_test = \"7d\", rto = \"15m\" }", true,
        "The recovery time objective (RTO): the maximum acceptable restore time. If a restore test takes longer, `optimus status` \
         and an event report it.";
    "domain", "a host name, or a list of them", "none", "domain = \"shop.example.com\"", true,
        "The domains that the ingress routes to this workload, with automatic HTTPS certificates. An entry can have a path prefix \
         (example.com/api) or be a wildcard (*.example.com), which needs your own certificate. Without `port`, `ports` or `expose`, \
         it implies `port = \"auto\"`.";
    "expose", "a port number, a list of them, or a table of them", "none", "expose = 5432", true,
        "Private ports, which workloads of the same environment reach by service name, such as db:5432. Each replica gets its own \
         network namespace, so the ports reserve nothing on the node. The first port is named `main` and the others `pNUMBER`, \
         unless a table names them: { sql = 5432 }. Changing `expose` restarts the replicas.";
    "all_ports", "true or false", "false", "all_ports = true", true,
        "Gives a container the names of a Docker network. Its service name leads to every TCP port that it listens on, its own names lead \
         to itself, and its resolver is 127.0.0.11. `env` and the image can then set PORT.";
    "aliases", "a host name, or a list of them", "none", "aliases = [\"my_db\", \"db.example\"]", true,
        "Further names of the service in its environment. They can contain dots and underscores.";
    "allow_from", "a list of PROJECT, PROJECT/ENVIRONMENT or PROJECT/ENVIRONMENT/WORKLOAD", "only the same environment", "allow_from = [\"billing\", \"ops/prod/exporter\"]", true,
        "The workloads in other environments that may connect by service name. They use WORKLOAD.ENVIRONMENT.PROJECT.internal.";
    "publish", "a port number, or a table of them by port name", "none", "publish = 15432", true,
        "A TCP port that every ingress node opens and forwards to the workload's first port. A table publishes ports by name: \
         { sql = 15432 }. Ports 80 and 443 are reserved for `domain`. Use `ingress.allow` to restrict the clients.";
    "open_ports", "true or false", "only fixed ports are open", "open_ports = true", true,
        "Whether hosts outside the cluster can connect to the host ports, including those that a process does not declare. If the \
         service has a login, a password or an allow-list, true opens only the UDP ports of a container. Changes need no restart.";
    "ingress", "false or a table", "see its fields", "ingress = { max_body = \"10M\", rate_limit = \"100/s\" }", true,
        "How the ingress handles the workload's requests. false is short for { default_url = false }. Changes need no restart.";
    "ingress.default_url", "true or false", "true", "ingress = { default_url = false }", true,
        "Whether a web service is served at WORKLOAD.ENVIRONMENT.PROJECT under the cluster's base domain. A web service has a \
         `domain`, an `ingress.port`, or a host port named `http`, which `port` defines.";
    "ingress.port", "the name of a port", "the port named http, else the first port", "ingress = { port = \"admin\" }", true, "The port that receives HTTP requests. It can be an exposed port.";
    "ingress.ports", "a table of port names by domain", "`ingress.port` for every domain",
        "domain = [\"example.com\", \"api.example.com\"]\nexpose = { api = 9000 }\ningress = { ports = { \"api.example.com\" = \"api\" } }", true,
        "The ports of the `domain` entries that do not lead to `ingress.port`.";
    "ingress.timeout", "a duration, 100ms to 24h", "60s", "ingress = { timeout = \"5m\" }", true, "The timeout for the response headers, counted from the last byte of the request.";
    "ingress.hold", "a duration, at most 5m", "15s", "ingress = { hold = \"30s\" }", true, "How long a request waits for a ready replica, for example during a stop-first update.";
    "ingress.max_body", "a size, at most 1T", "no limit", "ingress = { max_body = \"10M\" }", true, "The maximum size of a request body.";
    "ingress.rate_limit", "REQUESTS/PERIOD, with a period of 1s to 1h", "no limit", "ingress = { rate_limit = \"100/s\" }", true,
        "The number of requests that one client address may send to one ingress node in a period. They may come in a burst.";
    "ingress.path_limits", "a table of rate limits by path prefix", "none", "ingress = { path_limits = { \"/search\" = \"10/m\" } }", true,
        "Rate limits for parts of the site, in addition to `rate_limit`. The longest matching prefix applies.";
    "ingress.deny", "a list of addresses, networks or agent:TEXT", "none", "ingress = { deny = [\"203.0.113.0/24\", \"agent:GPTBot\"] }", true,
        "The clients that get status 403. agent:TEXT matches a `User-Agent` header that contains the text, in any case. Addresses \
         are also refused on published ports.";
    "ingress.allow", "a list of addresses or networks", "all clients", "ingress = { allow = [\"10.0.0.0/8\"] }", true,
        "The IP allow-list for HTTP requests and published ports. An empty list admits all clients.";
    "ingress.auth", "\"login\" or \"none\"", "\"none\"", "ingress = { auth = \"login\" }", true,
        "With \"login\", only the users who may view the environment are admitted. The application gets their name in `X-Forwarded-User`.";
    "ingress.basic_auth", "the name of a secret", "none", "ingress = { basic_auth = \"SITE_USERS\" }", true,
        "Requires HTTP basic authentication. The secret has one USER:PASSWORD on each line. With `auth`, either method admits a visitor.";
    "ingress.auth_exempt", "a list of path prefixes", "none", "ingress = { auth = \"login\", auth_exempt = [\"/webhooks\"] }", true,
        "The paths that need neither login nor a password. A prefix matches whole segments of the path that the client sends.";
    "ingress.uploads", "a table of VOLUME or VOLUME/DIR by path prefix", "none", "volumes = [\"media\"]\ningress = { uploads = { \"/media\" = \"media\" } }", true,
        "Serves a volume's files to all visitors that the service admits. Images, audio, video, PDF and text are shown, and other \
         types are downloads. Directories, dotfiles, symlinks, databases, keys and server-side source get status 404.";
    "ingress.sticky", "true or false", "false", "ingress = { sticky = true }", true, "Sticky sessions: a cookie keeps each client on one release and replica.";
    "ingress.strip_prefix", "true or false", "false", "ingress = { strip_prefix = true }", true, "Removes the path prefix of the matching `domain` entry before the request is forwarded.";
    "ingress.access_log", "true or false", "true", "ingress = { access_log = false }", true, "Whether requests are recorded in the access log, which `optimus logs --access` shows.";
    "ingress.redirect_from", "a host name or a list of them", "none", "domain = \"example.com\"\ningress = { redirect_from = \"www.example.com\" }", true,
        "Hosts that redirect to the first `domain` with status 308, keeping the path and the query. They get certificates like domains.";
    "ingress.headers", "a table of values by header name", "none", "ingress = { headers = { Strict-Transport-Security = \"max-age=31536000\" } }", true,
        "Response headers, which replace the application's headers of the same name. An empty value removes the header.";
    "ingress.compress", "true or false", "false", "ingress = { compress = true }", true, "Compresses text responses with gzip. Streams are not delayed.";
    "ingress.error_page", "the path of an HTML file, or { html = TEXT }; at most 64K", "a line of text", "ingress = { error_page = { html = \"<h1>Please try again</h1>\" } }", true,
        "The page that browsers get when no replica answers (status 502, 503 or 504). The application's own error responses are not replaced.";
    "ingress.maintenance_page", "the path of an HTML file, or { html = TEXT }; at most 64K", "a built-in page", "ingress = { maintenance_page = { html = \"<h1>Back soon</h1>\" } }", true,
        "The page that browsers get after `optimus maintenance on`.";
    "metrics", "\"/path\" or a table", "none", "metrics = \"/metrics\"", true,
        "The path at which the workload serves Prometheus metrics. The agent scrapes each replica, and `/federate` serves the series.";
    "metrics.path", "a path", "\"/metrics\"", "metrics = { path = \"/stats\" }", true, "The path to request with HTTP GET.";
    "metrics.port", "a port name", "the first port", "metrics = { port = \"http\" }", true, "The port to scrape.";
    "metrics.interval", "1s to 5m", "30s", "metrics = { interval = \"15s\" }", true, "The time between scrapes.";
    "metrics.max_series", "1 to 20000", "5000", "metrics = { max_series = 10000 }", true,
        "The maximum number of series of one replica. A scrape that exceeds it fails.";
    "alerts", "a table of rules", "the default rules", "alerts.slow = { metric = \"latency_p95\", above = 500, for = \"5m\" }", true,
        "Alert rules by name. A rule has a `metric` with `above` or `below`, a `condition`, or a `search` of the logs, \
         which fires when more than `above` lines (default 0) match within `window` (default 5m, at most 1h). It may set `for` (how long the alert is \
         pending), `severity` (info, warning or critical) and `next_step` (text for the notification). A rule replaces a default or \
         broader rule of the same name, and `false` turns that rule off.";
    "labels", "a table of strings", "empty", "labels = { team = \"shop\" }", true, "Arbitrary labels, shown with the workload.";
    "schedule", "a cron expression or a table", "none", "schedule = { cron = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true,
        "The cron schedule of a job. Each run is identified by the job and its scheduled time, so it never runs twice.";
    "schedule.cron", "a five-field cron expression", "required", "schedule = { cron = \"*/15 * * * *\" }", true,
        "Minute, hour, day of month, month, day of week. A fixed time that a daylight saving change skips runs right after the \
         change; one that the change repeats runs once.";
    "schedule.timezone", "an IANA name", "UTC", "schedule = { cron = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true, "The time zone of the cron expression.";
    "schedule.overlap", "forbid, replace or allow", "forbid", "schedule = { cron = \"* * * * *\", overlap = \"replace\" }", true,
        "What to do when a run is due while another is active: skip it, replace the active run, or run both concurrently.";
    "schedule.missed", "skip, run_once or run_all", "run_once", "schedule = { cron = \"0 * * * *\", missed = \"run_all\" }", true,
        "What to do with runs that were missed because no server could start them: skip them, run the latest, or run all of them (at \
         most 50) as soon as possible.";
    "schedule.jitter", "a duration, at most 1h", "0s", "schedule = { cron = \"0 * * * *\", jitter = \"2m\" }", true, "The maximum delay added to each run, so that jobs with the same schedule do not start together.";
    "timeout", "a duration", "none", "timeout = \"1h\"", true, "The timeout for one attempt of a job run. After it, the attempt is stopped and fails.";
    "runs", "a table", "see its fields", "runs = { active = 2, retries = 3 }", true, "Concurrency, retries and history for the runs of a job.";
    "runs.active", "1 to 1000", "1 with a schedule that forbids overlap, else 10", "runs = { active = 4 }", true, "The maximum number of concurrent runs.";
    "runs.waiting", "0 to 1000", "100", "runs = { waiting = 0 }", true, "The maximum number of queued runs. Further runs are rejected.";
    "runs.retries", "0 to 100", "0", "runs = { retries = 3 }", true, "How many times a run is retried after one of its replicas fails. Retries use the backoff set in `restart`.";
    "runs.keep", "1 to 200", "20", "runs = { keep = 50 }", true, "The number of finished runs to keep in the history.";
    "runs.on", "deploy or request", "deploy; request with a schedule or parameters", "runs = { on = \"request\" }", true, "What triggers a run. With `deploy`, each new release runs once. With `request`, only `optimus run` and the schedule start a run.";
    "runs.params", "a list of names", "empty", "runs = { params = [\"CUSTOMER\"] }", true, "The parameters that each run requires: `optimus run JOB -p CUSTOMER=7`. They are passed to the process as OPTIMUS_PARAM_<NAME>.";
    "runs.payload", "optional, required or forbidden", "optional", "runs = { payload = \"required\" }", true, "Whether a run takes a payload of at most 16 KiB: `optimus run JOB --payload FILE`. OPTIMUS_PAYLOAD_FILE contains the path of \
     the payload file.";
    "runs.start_within", "a duration", "1h", "runs = { start_within = \"10m\" }", true, "How long a run may wait for capacity on a node before it fails.";
    "database", "a table of databases", "none", "database.db = { engine = \"postgres\", version = 17 }", true,
        "Managed databases, usually written as [database.NAME] sections. Each is a service with a volume, a private port, a generated \
         password, a health check and daily backups. It also takes these fields of a service: `affinity`, `alerts`, `allow_from`, \
         `anti_affinity`, `arch`, `backup`, `constraints`, `container`, `cpu`, `exclusive`, `image`, `io`, `labels`, `logs`, `memory`, \
         `pids`, `pool`, `priority` and `publish`. Its `backup` table changes only the fields that it sets.";
    "database.engine", "postgres, mariadb, valkey or redis", "required", "database.db = { engine = \"postgres\", version = 17 }", true,
        "The database server. It cannot change once the database has data.";
    "database.version", "a major version, such as 17 or \"11.8\"", "required", "database.db = { engine = \"postgres\", version = 17 }", true,
        "The major version of the engine. Once the database has data, only `optimus db upgrade` changes it.";
    "database.settings", "a table of values", "derived from the memory limit", "database.db = { engine = \"postgres\", version = 17, settings = { work_mem = \"16MB\" } }", true,
        "Settings for the engine's configuration file. A change restarts the database.";
    "database.extensions", "a list of names", "none", "database.db = { engine = \"postgres\", version = 17, extensions = [\"pg_trgm\"] }", true,
        "PostgreSQL extensions to create in the application's database. Removing a name does not drop the extension.";
    "database.driver", "container or process", "container, if a node has a container engine", "database.db = { engine = \"postgres\", version = 17, driver = \"process\" }", true,
        "Whether the database runs from an image or from the node's packages. It cannot change once the database has data.";
    "database.standby", "true or false", "false", "database.db = { engine = \"postgres\", version = 17, standby = true }", true,
        "Runs a synchronous standby on another node, which takes over without losing a commit. Only for PostgreSQL. Previews ignore it.";
    "database.size", "a size", "no limit", "database.db = { engine = \"postgres\", version = 17, size = \"20G\" }", true,
        "The size of the database's volume, as in `volumes`.";
    "secret", "a table of secrets", "none", "secret.SESSION_KEY = { generate = 32 }", true,
        "Secrets to generate, usually written as [secret.NAME] sections. A deploy creates each one that a workload uses and that does \
         not exist in the environment. It never replaces a value.";
    "secret.generate", "8 to 1024", "required", "secret.SESSION_KEY = { generate = 32 }", true,
        "The number of random characters. For base64, it is the number of bytes before encoding.";
    "secret.format", "alphanumeric, hex or base64", "alphanumeric", "secret.APP_KEY = { generate = 32, format = \"base64\" }", true,
        "The encoding of the value.";
    "pipeline", "a table", "build and deploy the default branch", "pipeline = { branches = [\"main\"], tags = [\"v*\"] }", true,
        "The triggers and stages of a connected repository's pipeline. `optimus deploy` checks the table but does not use it.";
    "pipeline.branches", "a list of patterns", "the default branch", "pipeline = { branches = [\"main\", \"release/*\"] }", true,
        "The branches whose pushes start a run. `*` matches within one path segment, and `**` across segments.";
    "pipeline.tags", "a list of patterns", "none", "pipeline = { tags = [\"v*\"] }", true, "The tags that start a run.";
    "pipeline.paths", "a list of patterns", "all files", "pipeline = { paths = [\"api/**\"] }", true,
        "Runs the pipeline only if a matching file has changed since the last successful run of the branch or pull request. Paths \
         start at the repository's root.";
    "pipeline.stages", "a list of at most 20 tables", "deploy to the connection's environment", "[[pipeline.stages]]\ntest = \"pytest\"\n[[pipeline.stages]]\ndeploy = \"staging\"", true,
        "The stages that follow `source` and `build`, in order. Each has exactly one of `test`, `deploy`, `check`, `approve` and \
         `promote`. A pull request runs only the `test` stages, and then deploys to its preview environment.";
    "pipeline.stages.name", "a name", "the stage's kind", "[[pipeline.stages]]\nname = \"unit\"\ntest = \"pytest\"", true,
        "The stage's name, unique within the pipeline.";
    "pipeline.stages.test", "a command line", "none", "[[pipeline.stages]]\ntest = \"pytest\"", true,
        "Runs a command in a job made from the built workload. A failure stops the run.";
    "pipeline.stages.deploy", "an environment", "none", "[[pipeline.stages]]\ndeploy = \"staging\"", true,
        "Deploys the commit to an environment.";
    "pipeline.stages.check", "a command line", "none", "[[pipeline.stages]]\ndeploy = \"staging\"\n[[pipeline.stages]]\ncheck = \"curl -fsS $OPTIMUS_URL/health\"", true,
        "Runs a command after the previous `deploy` or `promote` stage. A failure rolls that environment back.";
    "pipeline.stages.approve", "true", "none", "[[pipeline.stages]]\napprove = true", true,
        "Waits until a user with the `approve` permission approves the run.";
    "pipeline.stages.promote", "an environment", "none", "[[pipeline.stages]]\ndeploy = \"staging\"\n[[pipeline.stages]]\npromote = \"prod\"", true,
        "Promotes the releases of the previous `deploy` or `promote` stage to another environment. They are rebuilt only if its build variables differ.";
    "pipeline.stages.workload", "a workload's name", "the only workload", "[[pipeline.stages]]\ntest = \"pytest\"\nworkload = \"web\"", true,
        "The workload from which the job of a `test` or `check` stage is made.";
    "pipeline.stages.timeout", "a duration, 1s to 30d", "30m for test, 10m for check, 7d for approve, otherwise 1h", "[[pipeline.stages]]\ntest = \"pytest\"\ntimeout = \"10m\"", true,
        "The time after which the stage fails. A deployment that a protected or frozen environment holds may wait for 7 days.";
    "env.NAME", "a section", "none", "[env.prod]\nreplicas = 5", true,
        "Overrides for one environment: [env.prod] in a flat file, otherwise [env.prod.service.web]. Its fields replace those of the \
         workload, except that the `env`, `labels` and `files` tables are merged.";
}

const ALL_KINDS: &[Kind] = &[Kind::Service, Kind::Job, Kind::Daemon];

impl Field {
    /// Returns the workload kinds that accept this field. Empty for a field outside any workload.
    pub fn kinds(&self) -> &'static [Kind] {
        if self.name == "update.percent" {
            return &[Kind::Daemon];
        }
        match self.name.split('.').next().unwrap_or("") {
            "schedule" | "timeout" | "runs" => &[Kind::Job],
            "replicas" => &[Kind::Service, Kind::Job],
            "domain" | "expose" | "all_ports" | "aliases" | "allow_from" | "publish"
            | "open_ports" | "ingress" => &[Kind::Service, Kind::Daemon],
            "autoscale" => &[Kind::Service],
            "project" | "pipeline" | "database" | "secret" => &[],
            _ => ALL_KINDS,
        }
    }
}

/// Looks up a field by its path. `liveness.*` resolves to `health.*`.
pub fn field(name: &str) -> Option<&'static Field> {
    let health = name
        .strip_prefix("liveness.")
        .map(|rest| format!("health.{rest}"));
    let path = health.as_deref().unwrap_or(name);
    FIELDS.iter().find(|f| f.name == path)
}

/// Returns all field names, in order.
pub fn field_names() -> Vec<&'static str> {
    FIELDS.iter().map(|f| f.name).collect()
}

/// Returns the names of the fields directly under `prefix`, such as `""` or `"health"`.
pub(super) fn child_keys(prefix: &str) -> Vec<&'static str> {
    FIELDS
        .iter()
        .filter_map(|f| match prefix {
            "" => (!f.name.contains('.')).then_some(f.name),
            prefix => f.name.strip_prefix(prefix)?.strip_prefix('.'),
        })
        .collect()
}

/// Formats a field's documentation for display. `liveness.*` resolves to `health.*`.
pub fn explain_field(name: &str) -> Option<String> {
    let field = field(name)?;
    let mut text = format!(
        "{name}: {}\n\n{}\n\ntakes    {}\ndefault  {}\n",
        field.takes, field.about, field.takes, field.default
    );
    let kinds: Vec<&str> = field.kinds().iter().map(|k| k.as_str()).collect();
    if !kinds.is_empty() && kinds.len() < ALL_KINDS.len() {
        let _ = writeln!(text, "only for {}", kinds.join(", "));
    }
    if !field.available {
        text.push_str("\nNot available yet: a deploy that uses this field is rejected.\n");
    }
    let _ = write!(text, "\nexample\n");
    for line in field.example.lines() {
        let _ = writeln!(text, "  {line}");
    }
    let children = child_keys(if name == "liveness" {
        "health"
    } else {
        field.name
    });
    if !children.is_empty() {
        let _ = writeln!(
            text,
            "\nfields   {}",
            children
                .iter()
                .map(|m| format!("{name}.{m}"))
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    Some(text)
}
