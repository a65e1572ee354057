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
    "project", "a name", "the directory's name", "project = \"shop\"", true,
        "The project the workloads belong to. At the top of the file.";
    "name", "a name", "required in a flat file", "name = \"web\"", true,
        "The workload's name in a file that holds one. Several workloads are sections instead: [service.NAME], [job.NAME], [daemon.NAME].";
    "run", "a command line, or a list of strings", "required", "run = \"python3 app.py\"", true,
        "What to start. A line is split into words and started directly; if it uses shell syntax ($ | ; & < > * ? ` ( ) and so on) it is given to `sh -c` as it is. A list of strings is always started directly. Programs are found through the workload's PATH.";
    "image", "an image reference", "none: a plain process", "image = \"registry/app:1.2\"", true,
        "Runs a container of this image instead of a process of the host. `run` is then the image's command (arguments of its entrypoint) and may be left out; a line with shell syntax is run by the container's /bin/sh instead of its entrypoint.";
    "container", "a table", "see its fields", "container = { pull = \"always\", mounts = [\"/srv/data:/data:ro\"] }", true,
        "How the container of `image` is made.";
    "container.pull", "missing, always or never", "missing", "container = { pull = \"always\" }", true,
        "When the image is fetched: if the node does not have it, before each start, or never.";
    "container.pull_timeout", "a duration, 1s to 1h", "5m", "container = { pull_timeout = \"10m\" }", true, "Longest time for fetching the image.";
    "container.auth", "the name of a registry login", "none", "container = { auth = \"company\" }", true,
        "The login the image is fetched with: the file registry-auth/NAME.json in the agent's data directory, readable by its owner alone, with `username` and `password` or `identity_token`.";
    "container.entrypoint", "a list of strings", "the image's own", "container = { entrypoint = [\"/bin/app\"] }", true, "Replaces the image's entrypoint.";
    "container.network", "bridge, host, none or a name", "bridge", "container = { network = \"host\" }", true,
        "The container's network. With bridge, or a network of that name on the node, ports are published on the host.";
    "container.ports", "a table of ports", "the same as on the host", "container = { ports = { http = 80 } }", true,
        "Where the program listens inside, by name of the port, for an image that does not look at $PORT.";
    "container.mounts", "a list of SOURCE:TARGET[:ro]", "none", "container = { mounts = [\"/srv/data:/data:ro\", \"cache:/cache\"] }", true,
        "Paths of the node, or volumes by name, seen inside. A path must exist; a volume is made when first used, belongs to the project's environment, and is never deleted by itself.";
    "build", "\"auto\", false, a command line, a list of them, or a table", "none: the source runs as it is", "build = \"auto\"", true,
        "Builds the source on a node, and what comes out runs. \"auto\" does what is found in `dir` (`optimus init --explain` shows it); command lines are run instead of that; false is no build, for an overlay. In the table, a field left out is as found.";
    "build.language", "go, rust, java, dotnet, python, node, docker, static or shell", "what is found", "build = { language = \"node\" }", true, "What the source is, where it could be several things.";
    "build.steps", "a command line, or a list of them", "what is found", "build = { steps = [\"npm ci\", \"npm run build\"] }", true, "The commands of the build, one after the other, in the directory of the source.";
    "build.dockerfile", "a path below the source", "none", "build = { dockerfile = \"Dockerfile\" }", true, "Builds an image of it and runs that.";
    "build.tools", "a list of programs with versions", "what is found", "build = { tools = [\"python >= 3.12\"] }", true, "What a node must have to build it, and the versions that will do. `optimus nodes` shows what they have (toolchain.NAME).";
    "build.env", "a table of values", "what is found", "build = { env = { NODE_OPTIONS = \"--max-old-space-size=4096\" } }", true, "Environment of the steps.";
    "build.leave_out", "a list of paths", "what is found", "build = { leave_out = [\"tests\", \"target\"] }", true, "Files and directories that are needed to build, but not to run.";
    "build.network", "internet or none", "internet", "build = { network = \"none\" }", true, "What the steps reach. Never the node's own services.";
    "build.caches", "false", "kept", "build = { caches = false }", true,
        "Each build finds what earlier ones on its node fetched, installed and compiled; false: it begins with nothing.";
    "build.timeout", "a duration, 1s to 24h", "15m", "build = { timeout = \"30m\" }", true, "Longest time for all steps together.";
    "build.cpu", "cores, 0.01 to 4096", "2", "build = { cpu = 4 }", true, "CPU the build may use.";
    "build.memory", "a size, at least 16M", "2G", "build = { memory = \"4G\" }", true, "Memory the build may use.";
    "dir", "a path on the node", "the directory of the file", "dir = \"/srv/web\"", true,
        "Working directory. A relative path starts at the directory of the file. In a container: an absolute path inside; left out, the image's own. With `build`: where the source is.";
    "env", "a table of values", "empty", "env.LOG_LEVEL = \"info\"\nenv.WORKERS = 4", true,
        "Environment of the process. It starts clean: PATH, HOME, USER, LANG, TMPDIR and, with a port, WEB_CONCURRENCY, then these, then PORT, PORT_<NAME> and OPTIMUS_*.";
    "user", "a user of the node", "the agent's default for workloads", "user = \"www-data\"", true,
        "Who the process runs as. In a container: one of its users, or UID:GID; left out, the image's own.";
    "copies", "0 to 10000", "what the server holds; 1 at first", "copies = 3", true,
        "How many copies run. Left out, a deploy keeps the number set by `optimus scale`.";
    "port", "\"auto\" or 1 to 65535", "none", "port = \"auto\"", true,
        "The port the process listens on. \"auto\" takes a free one of the node; the process finds it in $PORT. A number is fixed, so only one copy fits on a node.";
    "ports", "a table of ports", "none", "ports = { http = \"auto\", admin = 9000 }", true,
        "Several ports by name, instead of `port`. The first is $PORT; each is $PORT_<NAME>.";
    "health", "\"/path\", \"tcp\", \"none\" or a table", "\"tcp\" with a port, else \"none\"", "health = \"/healthz\"", true,
        "When a copy is ready. A path is asked by HTTP GET and must answer 200 to 399; redirects are not followed. Only ready copies count in a deployment.";
    "health.http", "a path", "none", "health = { http = \"/healthz\" }", true, "The path to ask by HTTP GET.";
    "health.https", "a path", "none", "health = { https = \"/healthz\" }", true, "The same over TLS. Its certificate may be for any name and from anybody: the request does not leave the node.";
    "health.host", "a name", "127.0.0.1 and the port", "health = { http = \"/\", host = \"shop.example\" }", true, "The name the request is for (`Host`), for programs that answer to their own only.";
    "health.tcp", "true", "none", "health = { tcp = true }", true, "Ready when the port accepts a connection.";
    "health.grpc", "a service name", "none", "health = { grpc = \"\" }", true, "Ready when the standard gRPC health protocol answers SERVING for this service; empty: for the server as a whole.";
    "health.command", "a command line, or a list of strings", "none", "health = { command = [\"./check\"] }", true, "Ready when the command exits 0 inside the copy.";
    "health.port", "the name of a port", "the first port", "health = { http = \"/healthz\", port = \"admin\" }", true, "Which port to ask.";
    "health.interval", "a duration", "2s", "health = { http = \"/\", interval = \"5s\" }", true,
        "Time between two checks. Until the first success a new copy is asked more often.";
    "health.timeout", "a duration", "1s", "health = { http = \"/\", timeout = \"3s\" }", true, "Longest time for one answer.";
    "health.grace", "a duration", "10s", "health = { http = \"/\", grace = \"30s\" }", true, "Failures so soon after the start do not count.";
    "health.healthy_after", "1 to 100", "1", "health = { http = \"/\", healthy_after = 2 }", true, "Successes in a row that make it good.";
    "health.unhealthy_after", "1 to 100", "3", "health = { http = \"/\", unhealthy_after = 5 }", true, "Failures in a row that make it bad.";
    "liveness", "\"/path\", \"tcp\" or a table like `health`", "none", "liveness = \"/livez\"", true,
        "When a running copy is stuck: it is restarted after `unhealthy_after` failures in a row. Takes the same table as `health`.";
    "cpu", "cores, 0.001 to 4096", "0.25", "cpu = 0.5", true, "CPU in cores: reserved when placing, and a hard limit while running, which is 0.01 at least.";
    "memory", "a size, or a range of sizes", "\"128M\"", "memory = \"128M..256M\"", true,
        "Memory: reserved .. limit. Above the limit the kernel kills the process (out of memory). One size is both.";
    "pids", "1 to 4194304", "512", "pids = 64", true, "Most processes and threads at a time.";
    "io", "a table", "no limits", "io = { read = \"100M\", write = \"50M\" }", true,
        "How fast it may read from and write to the disk of the node, each second. What it writes into the cache and the kernel brings to the disk later counts only on nodes with cgroup v2.";
    "io.read", "a size, at least 64K", "no limit", "io = { read = \"100M\" }", true, "Bytes read in a second.";
    "io.write", "a size, at least 64K", "no limit", "io = { write = \"50M\" }", true, "Bytes written in a second.";
    "io.read_ops", "a number", "no limit", "io = { read_ops = 1000 }", true, "Operations that read in a second.";
    "io.write_ops", "a number", "no limit", "io = { write_ops = 500 }", true, "Operations that write in a second.";
    "restart", "a table", "see its fields", "restart = { delay = \"1s\", delay_max = \"1m\" }", true,
        "What happens after an end. A service is always started again: at once the first time, then with a growing pause.";
    "restart.delay", "a duration", "1s", "restart = { delay = \"500ms\" }", true, "Pause before the second restart in a row; it doubles each time.";
    "restart.delay_max", "a duration", "1m", "restart = { delay_max = \"5m\" }", true,
        "Longest pause. From the twentieth restart in a row on, a pause is at least 5 s.";
    "restart.reset_after", "a duration", "1m", "restart = { reset_after = \"10m\" }", true,
        "Having run so long, and at least 5 s, the pauses start afresh.";
    "stop", "a table", "see its fields", "stop = { signal = \"INT\", grace = \"30s\" }", true, "How a copy is stopped.";
    "stop.signal", "TERM, INT, QUIT, HUP, USR1 or USR2", "TERM", "stop = { signal = \"QUIT\" }", true, "The signal that asks the process to stop.";
    "stop.grace", "a duration, at most 1h", "10s", "stop = { grace = \"30s\" }", true, "Time from the signal until everything is killed.";
    "update", "\"rolling\", \"canary\", \"blue-green\" or a table", "\"rolling\"", "update = { parallel = 2, deadline = \"5m\" }", true,
        "How a new release takes over. Copies are replaced a few at a time; the new one starts first, unless a fixed port forbids it. Without progress before the deadline the release that ran before comes back.";
    "update.strategy", "rolling, canary or blue-green", "rolling", "update = { strategy = \"canary\" }", true,
        "`rolling` replaces copies a few at a time. `canary` tries the release on a few copies with a share of the traffic first. `blue-green` starts a whole second set, switches all traffic at once and keeps the old set for a while.";
    "update.parallel", "1 to 1000", "1", "update = { parallel = 5 }", true, "How many copies move at a time.";
    "update.percent", "1 to 100", "none", "update = { percent = 20 }", true, "How many nodes of a daemon move at a time, in percent of those that match, rounded up; instead of `parallel`.";
    "update.deadline", "a duration", "2m", "update = { deadline = \"10m\" }", true, "Longest time without another copy becoming ready. What a node takes to get an image or an artifact does not count.";
    "update.min_ready", "a duration", "0s; 1s without a health check", "update = { min_ready = \"10s\" }", true, "How long a new copy must stay ready before it counts.";
    "update.max_surge", "a number of copies or a share", "as `parallel`", "update = { max_surge = \"25%\" }", true, "How many copies there may be beyond the wanted number while they move.";
    "update.max_unavailable", "a number of copies or a share", "0; as `parallel` where a new copy cannot start beside the old", "update = { max_unavailable = 1 }", true, "How many copies may be missing while they move.";
    "update.canary", "a number of copies or a share", "1", "update = { strategy = \"canary\", canary = \"10%\" }", true, "How many copies try the release first.";
    "update.steps", "a list of tables of weight and bake", "one step of 10 % for 1m", "update = { strategy = \"canary\", steps = [{ weight = 5, bake = \"1m\" }, { weight = 50, bake = \"5m\" }] }", true, "What canaries go through: `weight` percent of the traffic, for as long as `bake`. A canary that fails meanwhile brings the old release back.";
    "update.hold", "a duration", "1m", "update = { strategy = \"blue-green\", hold = \"10m\" }", true, "How long the old set stays beside the new one after the switch, so that going back takes an instant.";
    "update.auto_promote", "true or false", "true", "update = { strategy = \"canary\", auto_promote = false }", true, "Whether a release that proved itself takes over without being asked. Otherwise it waits for `optimus promote`.";
    "update.auto_rollback", "true or false", "true", "update = { auto_rollback = false }", true, "Whether the release that ran before comes back when the new one fails. Otherwise everything stays as it is, to be looked at.";
    "after", "a list of workloads", "none", "after = [\"db\"]", true,
        "A deployment begins only when these workloads of the same environment are ready: all copies of a service, a daemon on each of its nodes, a job once the run of its release has ended well.";
    "release_command", "a command line, or a table of `run` and `timeout`", "none", "release_command = \"python3 manage.py migrate\"", true,
        "Runs once per deployment, on one node, before the first copy of the new release starts. If it fails, so does the deployment, and nothing else was touched.";
    "release_command.run", "a command line, or a list of strings", "none", "release_command = { run = \"./migrate\", timeout = \"1h\" }", true, "What to run.";
    "release_command.timeout", "a duration, at most 24h", "10m", "release_command = { run = \"./migrate\", timeout = \"1h\" }", true, "Longest time it may take.";
    "disconnect", "a table", "none: copies of a silent node are lost at once", "disconnect = { lost_after = \"10m\" }", true,
        "What happens to copies on a node that does not answer. They are replaced at once; so long they may take up their place again.";
    "disconnect.lost_after", "a duration", "required", "disconnect = { lost_after = \"10m\" }", true, "From then on such a copy is lost: it stops when its node is back.";
    "disconnect.keep", "\"original\" or \"newest\"", "original", "disconnect = { lost_after = \"10m\", keep = \"newest\" }", true, "Which of two copies stays when the node is back. An original of an older release, or one that is not well, always gives way.";
    "logs", "a table", "see its fields", "logs = { size = \"64M\" }", true, "What is kept of a copy's output on its node.";
    "logs.size", "a size, at least 64K", "32M", "logs = { size = \"64M\" }", true, "Budget of one copy; the oldest goes first. What is no longer written to is compressed.";
    "logs.age", "a duration, 1m to a year", "whatever fits", "logs = { age = \"14d\" }", true,
        "What is older is deleted, up to a quarter of this later.";
    "secrets", "a list of names, or \"all\"", "none", "secrets = [\"DATABASE_URL\"]", true,
        "Secrets of the environment, given to the process as variables of these names. A deploy is refused until all exist (`optimus secret set DATABASE_URL`). A release keeps the versions it was deployed with. \"all\" stands for those that the environment has when it is deployed.";
    "files", "a table of files", "none", "files = { \"greeting.txt\" = \"hello from {{ node.name }}\\n\" }", true,
        "Files made for each copy, in memory, readable by its user alone; OPTIMUS_FILES is their directory. Text is a template (Jinja): it sees `env`, `secret.NAME`, `port`, `ports`, `copy`, `node`, `project`, `environment`, `workload`, and `services.NAME`, the copies of another workload of the environment that serve now, each with `address` and `port`. What has no value is an error. `optimus config` shows what comes out.";
    "files.template", "a path below the project file", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\" }", true, "The file with the template. It is read when you deploy.";
    "files.text", "text", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\" }", true, "The template itself.";
    "files.secret", "the name of a secret", "none", "files.\"tls.key\" = { secret = \"TLS_KEY\" }", true, "The file holds this secret. Unlike those of `secrets` it is in no variable.";
    "files.at", "a whole path", "none", "files.\"app.conf\" = { text = \"port = {{ port }}\", at = \"/etc/app.conf\" }", true, "Where the copy sees the file too, for programs that look nowhere else.";
    "files.variables", "true or false", "false", "files.database = { text = \"DATABASE_URL=postgres://app:{{ secret.DB_PASSWORD }}@{{ services.db[0].address }}:{{ services.db[0].port }}/shop\", variables = true }", true,
        "Each line of the file, NAME=value, is a variable of the process as well. So a variable can hold where another workload is, or a secret among other text.";
    "files.on_change", "restart, nothing, HUP, USR1 or USR2", "restart", "files.\"tls.key\" = { secret = \"TLS_KEY\", on_change = \"HUP\" }", true,
        "What happens when the file would come out otherwise while the copy runs, because a secret or the copies of a service are others: the copy is restarted, or the file is written anew and the copy gets the signal, or nothing more.";
    "arch", "an architecture, or a list of them", "any", "arch = \"amd64\"", true, "Architectures it was built for: amd64, arm64, ... A copy runs only on nodes of one of them.";
    "constraints", "a list of rules", "none", "constraints = [\"label.zone in a, b\", \"kernel.version >= 5.10\"]", true,
        "Rules a node must meet, all of them: ATTRIBUTE OPERATOR VALUE. Attributes are `label.NAME`, `node.NAME` (arch, name, pool, cpu, memory, disk, ...) and what agents find out (`kernel.version`, `os.name`, `driver.NAME`, `attr.NAME`; see `optimus nodes`). Operators: = != < <= > >= (compared as versions; 16G is a size), ~ !~ (pattern), in, not in, contains (a list parted by commas), version (a range: `version >= 1.2, < 2`), exists, not exists.";
    "affinity", "a list of weights with rules", "none", "affinity = [\"+50 label.disk = ssd\", \"-20 label.zone = c\"]", true,
        "Rules that make a node better or worse, each after its weight from -100 to 100. A node that meets none is still taken when there is no better one.";
    "anti_affinity", "a list of workloads", "none", "anti_affinity = [\"batch\"]", true,
        "Workloads of the same project and environment whose copies are kept on other nodes, where there is a choice. Copies of one workload keep apart anyway.";
    "spread", "a list of attributes", "none", "spread = [\"label.zone\", \"label.rack r1 70%, r2 30%\"]", true,
        "Attributes over whose values the copies are spread: evenly, or by the percentages given. What they leave goes to all other values.";
    "distinct_hosts", "true or false", "false", "distinct_hosts = true", true, "At most one copy on a node.";
    "exclusive", "true or false", "false", "exclusive = true", true,
        "Never two live copies of one place, whatever happens to nodes and networks: for what must not run twice. The old copy ends before the new one starts, also in a deployment. A copy whose node has no word of any server for 8 s is killed there; it starts elsewhere 15 s after its node was last heard.";
    "pool", "a name", "default", "pool = \"gpu\"", true, "The pool of nodes to run in; `optimus nodes pool` puts a node into one.";
    "priority", "0 to 100", "50", "priority = 80", true,
        "Higher ones are placed first. One that finds no room may displace copies at least 10 points below it: as few and as low ones as will do.";
    "disk", "a size", "none", "disk = \"10G\"", true, "Disk reserved on the node when placing. A process may fill its private tmp so far: from 90 % on it is told, beyond it the copy is restarted with an empty one.";
    "devices", "a list of kinds of devices", "none", "devices = [\"2 nvidia/gpu where memory >= 16G\"]", true,
        "Devices of the node that each copy gets for itself: [COUNT] KIND [where ATTRIBUTE OPERATOR VALUE and ...]. A kind is `gpu`, `nvidia/gpu` or `nvidia/gpu/NAME`.";
    "volume", "a volume: a line, or a table", "none", "volume = { name = \"data\", path = \"/var/lib/shop\", size = \"10G\" }", true,
        "The one volume the copies use. Several stand in `volumes`, which says more of them; each is a line or such a table.";
    "volume.name", "a name", "required", "volume = { name = \"data\" }", true, "What it is called in its environment.";
    "volume.path", "a whole path", "where the node keeps it", "volume = { name = \"data\", path = \"/var/lib/shop\" }", true, "Where the copies see it.";
    "volume.size", "a size, at least 1M", "no bound", "volume = { name = \"data\", size = \"10G\" }", true, "How large it may grow.";
    "volume.shared", "true or false", "false", "volume = { name = \"data\", shared = true }", true, "Whether several copies use it at a time.";
    "volumes", "a list of volumes", "none", "volumes = [\"data at /var/lib/shop\"]", true,
        "Volumes the copies use, and where they see them: NAME or NAME at /PATH; `data 10G at /PATH` says how large it may grow: from nine tenths on it is told, and a file system with project quotas refuses what is beyond. They run on the node that holds them; OPTIMUS_VOLUME_NAME says where it is seen. One copy of a service has a volume at a time, so that in an update the old one ends first; `shared NAME` lets several use it. Jobs may use it beside them.";
    "actions", "a table of command lines", "none", "actions = { migrate = \"./manage.py migrate\" }", true,
        "Commands that can be run in a copy by their name: `optimus action web-0 migrate`. Who may run these need not be allowed to run anything else.";
    "sidecars", "a table of command lines, or of tables of run and ready", "none", "sidecars = { proxy = { run = \"./proxy\", ready = \"./check-proxy\" } }", true,
        "Programs that run beside the workload's own in each copy: same user, limits, environment and output. They begin before it and end after it; one that ends is begun again. With `ready`, a command that is repeated until it exits 0, the workload's own program waits for it. An image needs /bin/sh for them; there they are killed with it.";
    "before", "a command line, or a list of them", "none", "before = [\"./wait-for-db\", \"./migrate\"]", true,
        "Commands that run in each copy before its own, one after the other, in the same place and with the same limits. If one fails, so does the start of the copy. An image needs /bin/sh for it. What must run once for a whole deployment belongs into `release_command`.";
    "before_stop", "a command line, or a list of strings", "none", "before_stop = \"./drain\"", true,
        "Runs in a copy that is to stop, before it gets the signal. Its time is part of `stop.grace`.";
    "after_stop", "a command line, or a list of strings", "none", "after_stop = \"./clean-up\"", true,
        "Runs once where a copy was, when all of it has ended and is not started again there: it was stopped or moved, or is a job that has run, well or not. It runs as the copy did, with its files and volumes, for at most 10 minutes; the copy counts as stopping until then.";
    "sandbox", "default, strict or none", "default", "sandbox = \"strict\"", true,
        "What the processes of a copy are kept from. `default`: system calls that administer a host, and namespaces of their own; a root user keeps few of its powers. `strict`: also writing anywhere but in their private tmp and volumes, all powers of root, and looking into other processes. `none`: nothing more than their user and limits; 32-bit programs and io_uring need it. In a container `default` is the engine's own, and `strict` leaves it /tmp and its volumes to write to.";
    "identity", "a table of audiences", "none", "identity = { vault = \"https://vault.example.com\" }", true,
        "Whom a copy can prove to who it is. For each of them a signed token is in the file that $OPTIMUS_IDENTITY_NAME names, good for an hour and replaced every quarter: read it anew each time.";
    "backup", "a cron line or a table", "none", "volumes = [\"data\"]\nbackup = \"0 3 * * *\"", true,
        "Backs up the workload's volumes: encrypted, each part stored once, readable with plain restic. `optimus backup` lists and restores them.";
    "backup.schedule", "a cron line of five fields", "none: on request", "volumes = [\"data\"]\nbackup = { schedule = \"0 */6 * * *\" }", true,
        "When.";
    "backup.missed", "skip or run_once", "run_once", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", missed = \"skip\" }", true,
        "What happens to a backup that could not begin in its minute, as no server led: it is left out, or made up for, of several the newest.";
    "backup.window", "a part of the day, FROM-UNTIL", "all day", "volumes = [\"data\"]\nbackup = { schedule = \"0 * * * *\", window = \"22:00-06:00\" }", true,
        "Outside of it nothing begins by itself: no backup, copy, check, trial or removal. What is due waits until it opens, of several backups the newest. What has begun goes on, and what somebody asks for begins at once.";
    "backup.timezone", "an IANA name", "UTC", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true, "The zone the schedule is read in.";
    "backup.jitter", "a duration", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", jitter = \"1h\" }", true,
        "Each backup begins up to so much later, so that not all workloads begin theirs at the same moment.";
    "backup.volumes", "a list of volumes", "all of the workload", "volumes = [\"data\"]\nbackup = { volumes = [\"data\"] }", true, "Which volumes.";
    "backup.directories", "a list of whole paths", "none", "backup = { directories = [\"/srv/uploads\"] }", true,
        "Directories of the node that are backed up besides the volumes, if there are any. The node's operator says in `node.toml` which ones a project may have.";
    "backup.tolerate", "a list of paths in a backup", "none", "volumes = [\"data\"]\nbackup = { tolerate = [\"/data/cache\"] }", true,
        "Below these paths files that cannot be read may be missing; `optimus status` says of the newest backup that it is partial. Elsewhere one such file is enough for there to be no backup.";
    "backup.exclude", "a list of paths in a backup", "none", "volumes = [\"data\"]\nbackup = { exclude = [\"/data/cache\"] }", true,
        "What is left out. Of a directory all that is in it: after a restore it is there, and empty.";
    "backup.keep", "a table of last, hourly, daily, weekly, monthly, yearly and within", "the last 3, 7 daily, 4 weekly, 6 monthly", "volumes = [\"data\"]\nbackup = { keep = { last = 3, daily = 14 } }", true,
        "How many backups stay: the newest, and the last one of each of so many hours, days and so on that have one. `within` is a time for which all of them stay. The newest is never removed.";
    "backup.consistency", "frozen, stopped or live", "frozen", "volumes = [\"data\"]\nbackup = { consistency = \"live\" }", true,
        "`frozen`: everything is read, then the copies stand still for a moment while what changed meanwhile is read again, so that all of it is of one moment. `stopped`: the workload is stopped first and started afterwards, for databases that write into mapped files (LMDB). `live`: each file as it is when its turn comes, which a database does not survive.";
    "backup.pre", "a command line, or a list of strings", "none", "volumes = [\"data\"]\nbackup = { pre = \"pg_dumpall -f /data/dump.sql\" }", true,
        "Runs inside a copy before its data is read, for at most 10 minutes. If it fails there is no backup.";
    "backup.post", "a command line, or a list of strings", "none", "volumes = [\"data\"]\nbackup = { post = \"rm /data/dump.sql\" }", true,
        "Runs inside a copy afterwards, also when the backup has failed.";
    "backup.to", "a whole path on the node, node:NAME, or s3://BUCKET/PREFIX", "beside the volumes", "volumes = [\"data\"]\nbackup = { to = \"node:backup-1\" }", true,
        "Where backups go: a directory, as of another disk or a network drive; another node; or a bucket (`?endpoint=URL&region=NAME`), with the secrets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY of the environment.";
    "backup.copies_to", "a list of places like `backup.to`", "none", "volumes = [\"data\"]\nbackup = { copies_to = [\"s3://acme-backups/optimus\"] }", true,
        "Each backup is copied there after it was made. `optimus backup` shows what is still missing.";
    "backup.continuous", "postgres or sqlite", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", continuous = \"postgres\" }", true,
        "Also keeps what the database changes between two backups, so that it can be restored as it was at any moment. PostgreSQL hands its log over itself: archive_command = 'optimus wal push %p'; in a container it puts it down in $OPTIMUS_WAL. The logs of SQLite databases in the volumes are read as they are written; they need journal_mode = wal.";
    "backup.dump", "a command line, or a list of strings", "none", "backup = { schedule = \"0 3 * * *\", dump = \"pg_dumpall --clean\" }", true,
        "Backs up what this command prints in a copy, instead of volumes. If it fails there is no backup.";
    "backup.load", "a command line, or a list of strings", "none", "backup = { dump = \"pg_dumpall --clean\", load = \"psql -f - postgres\" }", true,
        "Takes back what `dump` printed, from its standard input, in a copy that runs.";
    "backup.drill", "a duration, or a table of every, check and within", "none", "volumes = [\"data\"]\nbackup = { drill = { every = \"7d\", check = \"./check-data\" } }", true,
        "How often a backup is restored on trial, where nothing else is: the newest, and now and then an older one. `check` then looks at it, for at most `within` (30m): a command that runs as a copy of the workload does, without its ports, and finds the restored volumes where a copy finds its own.";
    "backup.rate", "a size", "none", "volumes = [\"data\"]\nbackup = { to = \"node:backup-1\", rate = \"5M\" }", true,
        "How many bytes a second are sent to another node or a bucket at most.";
    "backup.cpu", "a number of cores", "no limit", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", cpu = 0.5 }", true,
        "How much of the node's CPU work on the backups may take. It does not hold while copies stand still, nor for restores, trials and following SQLite databases.";
    "backup.io", "a table like `io`", "no limits", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", io = { read = \"50M\" } }", true,
        "How fast work on the backups may use the disk with the volumes, where the kernel can limit that. It does not hold while copies stand still, nor for restores, trials and following SQLite databases.";
    "backup.rpo", "a duration", "none", "volumes = [\"data\"]\nbackup = { schedule = \"0 3 * * *\", rpo = \"25h\" }", true,
        "How much may be lost at most: once the newest backup is older, `optimus status` and an event say so.";
    "backup.rto", "a duration", "none", "volumes = [\"data\"]\nbackup = { drill = \"7d\", rto = \"15m\" }", true,
        "How long a restore may take: once a drill takes longer, `optimus status` and an event say so.";
    "labels", "a table of text", "empty", "labels = { team = \"shop\" }", true, "Free labels, shown with the workload.";
    "schedule", "a cron line or a table", "none", "schedule = { cron = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true,
        "When a job runs by itself. Each run is known by the job and the instant it was due at, so none happens twice.";
    "schedule.cron", "a cron line of five fields", "required", "schedule = { cron = \"*/15 * * * *\" }", true,
        "Minute, hour, day of the month, month, day of the week. A fixed time that a clock change skips runs right after it; one that it repeats runs once.";
    "schedule.timezone", "an IANA name", "UTC", "schedule = { cron = \"0 3 * * *\", timezone = \"Europe/Berlin\" }", true, "The zone the fields are read in.";
    "schedule.overlap", "forbid, replace or allow", "forbid", "schedule = { cron = \"* * * * *\", overlap = \"replace\" }", true,
        "What happens to a run that is due while another is active: it is skipped, takes the other's place, or runs beside it.";
    "schedule.missed", "skip, run_once or run_all", "run_once", "schedule = { cron = \"0 * * * *\", missed = \"run_all\" }", true,
        "What happens to runs that were due while nobody could start them: none, the newest or all of them (at most 50) run as soon as possible.";
    "schedule.jitter", "a duration, at most 1h", "0s", "schedule = { cron = \"0 * * * *\", jitter = \"2m\" }", true, "Each run starts up to so much later, so that jobs due at one time do not start together.";
    "timeout", "a duration", "none", "timeout = \"1h\"", true, "Longest time one try of a job's run may take; then it is stopped and has failed.";
    "runs", "a table", "see its fields", "runs = { active = 2, retries = 3 }", true, "How the runs of a job are admitted, retried and remembered.";
    "runs.active", "1 to 1000", "1 with a schedule that forbids overlap, else 10", "runs = { active = 4 }", true, "How many runs may be active at the same time.";
    "runs.waiting", "0 to 1000", "100", "runs = { waiting = 0 }", true, "How many runs may wait for their turn; a further one is refused.";
    "runs.retries", "0 to 100", "0", "runs = { retries = 3 }", true, "How often a run is tried again after a copy of it failed, with the pauses of `restart`.";
    "runs.keep", "1 to 200", "20", "runs = { keep = 50 }", true, "How many ended runs are remembered.";
    "runs.on", "deploy or request", "deploy; request with a schedule or parameters", "runs = { on = \"request\" }", true, "`deploy`: each new release runs once. `request`: only `optimus run` and the schedule start it.";
    "runs.params", "a list of names", "empty", "runs = { params = [\"CUSTOMER\"] }", true, "Parameters each run must be given: `optimus run JOB -p CUSTOMER=7`. The process finds them as OPTIMUS_PARAM_<NAME>.";
    "runs.payload", "optional, required or forbidden", "optional", "runs = { payload = \"required\" }", true, "Whether a run takes a payload: `optimus run JOB --payload FILE`, at most 16 KiB. The process finds it in the file OPTIMUS_PAYLOAD_FILE.";
    "runs.start_within", "a duration", "1h", "runs = { start_within = \"10m\" }", true, "Longest time a run may wait for room on a node before it has failed.";
    "env.NAME", "a section", "none", "[env.prod]\ncopies = 5", true,
        "Overlay of an environment: [env.prod] in a flat file, [env.prod.service.web] otherwise. Its fields replace those of the workload; the tables `env`, `labels` and `files` are merged.";
}

const ALL: &[Kind] = &[Kind::Service, Kind::Job, Kind::Daemon];

impl Field {
    /// Returns the workload kinds that accept this field. Empty for a field outside any workload.
    pub fn kinds(&self) -> &'static [Kind] {
        if self.name == "update.percent" {
            return &[Kind::Daemon];
        }
        match self.name.split('.').next().unwrap_or("") {
            "schedule" | "timeout" | "runs" => &[Kind::Job],
            "copies" => &[Kind::Service, Kind::Job],
            "project" => &[],
            _ => ALL,
        }
    }
}

/// Looks up a field by its path. `liveness.*` resolves to `health.*`.
pub fn field(name: &str) -> Option<&'static Field> {
    let health = name.strip_prefix("liveness.").map(|rest| format!("health.{rest}"));
    let known = health.as_deref().unwrap_or(name);
    FIELDS.iter().find(|f| f.name == known)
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
    let mut text = format!("{name}: {}\n\n{}\n\ntakes    {}\ndefault  {}\n", field.takes, field.about, field.takes, field.default);
    let kinds: Vec<&str> = field.kinds().iter().map(|k| k.as_str()).collect();
    if !kinds.is_empty() && kinds.len() < ALL.len() {
        let _ = writeln!(text, "only for {}", kinds.join(", "));
    }
    if !field.available {
        text.push_str("\nNot available yet: a deploy with it is refused.\n");
    }
    let _ = write!(text, "\nexample\n");
    for line in field.example.lines() {
        let _ = writeln!(text, "  {line}");
    }
    let more = child_keys(if name == "liveness" { "health" } else { field.name });
    if !more.is_empty() {
        let _ = writeln!(text, "\nfields   {}", more.iter().map(|m| format!("{name}.{m}")).collect::<Vec<_>>().join(", "));
    }
    Some(text)
}
