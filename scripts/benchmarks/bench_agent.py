"""`scripts/bench agent`: many small workloads on one host, beside supervisord, PM2 and plain Docker.

Each round starts 100 sleepers with each of them, one after the other, and looks at what is left at rest. Then the agent gets all it is to bear.
"""
import contextlib, json, os, shutil, signal, statistics, subprocess, sys, tempfile, time

PEERS = ("supervisord", "PM2", "Docker")
FEW = 100
# Percent of a core that the agent and its runners may take with so many, each sampled every second.
CPU_MOST = 2
SETTLE = 5


def children(pid):
    """All descendants."""
    found, queue = [], [pid]
    while queue:
        with contextlib.suppress(OSError):
            for task in os.listdir(f"/proc/{(p := queue.pop())}/task"):
                with contextlib.suppress(OSError), open(f"/proc/{p}/task/{task}/children") as f:
                    new = [int(c) for c in f.read().split()]
                    found += new
                    queue += new
    return found


def sleepers(pid):
    def is_one(pid):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/comm") as f:
            return f.read().strip() == "sleep"
        return False
    return sum(map(is_one, children(pid)))


def matching(pattern):
    return [int(p) for p in subprocess.run(["pgrep", "-f", pattern], capture_output=True, text=True).stdout.split()]


class Supervisor:
    """One process above all sleepers, in a directory of its own."""

    def __init__(self):
        self.dir, self.main, self.process = tempfile.mkdtemp(prefix="agent-bench-"), None, None

    def pids(self):
        return [self.main]

    def stop(self):
        if self.main:
            # Its children first: it would only start them again.
            os.kill(self.main, signal.SIGSTOP)
            for pid in [*children(self.main), self.main]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if self.process:
            self.process.kill()
            self.process.wait()
        shutil.rmtree(self.dir, ignore_errors=True)


class Supervisord(Supervisor):
    def start(self, n, wait_for):
        with open(self.dir + "/conf", "w") as f:
            f.write(f"[supervisord]\nnodaemon=true\nuser=root\nlogfile={self.dir}/log\npidfile={self.dir}/pid\nchildlogdir={self.dir}\n[program:p]\n"
                    f"command=sleep 100000\nprocess_name=%(program_name)s_%(process_num)03d\nnumprocs={n}\nstartsecs=0\n"
                    "stdout_logfile=NONE\nstderr_logfile=NONE\n")
        at = time.monotonic()
        self.process = subprocess.Popen(["supervisord", "-c", self.dir + "/conf"], stdout=subprocess.DEVNULL)
        self.main = self.process.pid
        wait_for("supervisord's processes", lambda: sleepers(self.main) >= n)
        return time.monotonic() - at


class Pm2(Supervisor):
    def start(self, n, wait_for):
        env = dict(os.environ, PM2_HOME=self.dir + "/home", PM2_DISABLE_VERSION_CHECK="true")
        apps = [dict(name=f"p{i}", script=shutil.which("sleep"), args="100000", interpreter="none", exec_mode="fork") for i in range(n)]
        with open(self.dir + "/eco.config.js", "w") as f:
            f.write("module.exports=" + json.dumps(dict(apps=apps)))
        at = time.monotonic()
        self.process = subprocess.Popen([Pm2.program, "start", self.dir + "/eco.config.js"], env=env, stdout=subprocess.DEVNULL)

        def daemon():
            with contextlib.suppress(OSError, ValueError), open(self.dir + "/home/pm2.pid") as f:
                return int(f.read())
        self.main = wait_for("PM2's daemon", daemon)
        wait_for("PM2's processes", lambda: sleepers(self.main) >= n)
        return time.monotonic() - at


class Docker:
    """`docker run --detach`, eight at a time, on an engine of our own."""

    def __init__(self, engine):
        self.engine = engine

    def pids(self):
        return self.engine.pids() + matching("containerd-shim.*" + self.engine.dir)

    def start(self, n, _wait_for):
        self.names = [f"agent-{i}" for i in range(n)]
        run = ["xargs", "-P8", "-I{}", "docker", "--host", self.engine.host, "run", "--detach", "--name", "{}", self.engine.image, "sleep", "100000"]
        at = time.monotonic()
        subprocess.run(run, input="\n".join(self.names), text=True, check=True, stdout=subprocess.DEVNULL)
        return time.monotonic() - at

    def stop(self):
        self.engine.docker("rm", "--force", *self.names)


def install_pm2(dir):
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", dir, "pm2@6"], check=True, stdout=sys.stderr)
    Pm2.program = dir + "/node_modules/.bin/pm2"


def bench(optimus, engine, tools, args):
    """Yields metric, unit, ours and the figure of each peer by name; without any there is none to compare with."""
    wait_for, memory_kb, idle_cpu = tools
    pss = lambda pids: sum(memory_kb(p, "Pss") for p in pids) / 1024
    agent = [optimus.agent.pid]
    runners = lambda: matching("optimus-runner.*" + optimus.dir)
    started, memory, rest = ({name: [] for name in ("ours", *PEERS)} for _ in range(3))
    separate: list[float] = []
    with tempfile.TemporaryDirectory(prefix="agent-bench-pm2-") as dir:
        install_pm2(dir)
        for run in range(args.runs):
            name = f"few-{run}"
            started["ours"].append(optimus.create(name, FEW))
            time.sleep(SETTLE)
            memory["ours"].append(pss(agent + runners()) / FEW)
            rest["ours"].append(idle_cpu(agent + runners(), 20))
            optimus.remove(name)
            # Separate workloads start at different times, so their timers do not coincide as those of one workload's replicas do.
            names = [f"separate-{run}-{n}" for n in range(FEW)]
            for name in names:
                optimus.create(name, 1)
            time.sleep(SETTLE)
            separate.append(idle_cpu(agent + runners(), 30))
            for name in names:
                optimus.remove(name)
            for name, make in zip(PEERS, (Supervisord, Pm2, lambda: Docker(engine))):
                peer = make()
                try:
                    started[name].append(peer.start(FEW, wait_for))
                    time.sleep(SETTLE)
                    memory[name].append(pss(peer.pids()) / FEW)
                    rest[name].append(idle_cpu(peer.pids(), 10))
                finally:
                    peer.stop()

    def row(metric, unit, figures):
        medians = {name: statistics.median(values) for name, values in figures.items()}
        return metric, unit, medians.pop("ours"), medians

    yield row(f"start {FEW} workloads", "s", started)
    yield row("memory of the supervisor for each (PSS)", "MB", memory)
    yield row(f"CPU with {FEW} at rest, ours sampled every second (wanted: at most {CPU_MOST})", "% of a core", rest)
    yield row(f"CPU with {FEW} separate workloads at rest (target: at most {CPU_MOST})", "% of a core", {"ours": separate})
    many = args.workloads
    yield f"start {many} workloads", "s", optimus.create("all", many), {}
    time.sleep(2 * SETTLE)
    yield f"agent RSS with {many}", "MB", memory_kb(agent[0], "Rss") / 1024, {}
    yield f"agent CPU with {many}", "% of a core", idle_cpu(agent, 20), {}
    yield f"runner of each of {many} (PSS)", "MB", statistics.median(pss([p]) for p in runners()), {}
    optimus.remove("all")


def show(rows, as_json):
    if not as_json:
        print("| agent | unit | ours | " + " | ".join(f"{peer} | ratio" for peer in PEERS) + " |\n|---|---|---|" + "---|---|" * len(PEERS), flush=True)
    for metric, unit, ours, peers in rows:
        if as_json:
            for name, peer in peers.items() or [(None, None)]:
                ratio = round(ours / peer, 4) if peer else None
                print(json.dumps(dict(bench="agent", metric=metric, unit=unit, ours=round(ours, 4), peer=peer and round(peer, 4), peer_name=name, ratio=ratio)), flush=True)
            continue
        cells = [f"{peers[p]:.2f} | {ours / peers[p]:.2f}" if peers.get(p) else f"{peers[p]:.2f} | -" if p in peers else "- | -" for p in PEERS]
        print(f"| {metric} | {unit} | {ours:.2f} | {' | '.join(cells)} |", flush=True)
