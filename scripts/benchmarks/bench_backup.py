#!/usr/bin/env python3
"""Backups beside restic and borg: the same files, one tool after the other in each round. No root needed.

OPTIMUS_BIN names a directory with `optimus` to measure; unset, it is built.

usage: scripts/bench files [--json] [--size MIB] [--runs N] [--dir DIR]

  first      all of it: text, random data, records and many small files
  changed    after 1000 bytes were inserted into a large file, 200 files changed and one was added
  unchanged  nothing was
  records    after 1000 bytes were inserted into a file of records that end in zeros, as those of databases do
  restore    to an empty directory; the tools leave it to the kernel when that gets to the disk, so there is also the time until it has
  check      every byte of the repository is read
  standstill how long a workload stands still for a backup, if this is root's; no peer has that
  moment     a PostgreSQL of 0.5 GB, back as it was in a chosen second: until it takes changes. The peer is a restore by restic and
             PostgreSQL's own recovery from a directory with its log. Left out where there is no PostgreSQL (scripts/setup test)

CPU is that of all processes of the tool, which is what a busy machine distorts least; memory is its largest process. The tools take
turns at being first. Below the figures stands which of our bars hold.
"""
import argparse, contextlib, glob, json, os, random, re, shutil, signal, statistics, subprocess, sys, tempfile, threading, time

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
TARGET = os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target"))
BIN = os.environ.get("OPTIMUS_BIN", os.path.join(TARGET, "bench-fast"))
STEPS = ["first", "changed", "unchanged", "records", "restore", "check"]
# What is wanted at most: step, figure, beside whom, and how much; without a peer in the unit of the figure.
BARS = [
    ("first", "cpu", "restic", 0.6),
    ("unchanged", "cpu", "restic", 0.8),
    ("unchanged", "cpu", "borg", 0.4),
    ("first", "repository", "restic", 1.0),
    ("first", "repository", "borg", 1.01),
    ("changed", "growth", "restic", 1.2),
    ("records", "growth", "borg", 1.5),
    ("restore", "wall", "restic", 0.8),
    ("restore", "memory", None, 160),
    ("first", "memory", None, 110),
    ("standstill", "wall", None, 0.5),
    ("moment", "wall", None, 15),
]
# Of pgbench: 15 MB each. And how many transactions follow the backup.
SCALE, CHANGES = 33, 20_000


def say(text):
    print(text, file=sys.stderr, flush=True)


def fill(data, mib):
    """About half of it compresses; a seventh is small files."""
    made = random.Random(7)
    words = ["GET", "POST", "/api/v1/orders", "/health", "200", "404", "10.0.0.7", "checkout", "timeout", "ms"]
    os.makedirs(data)
    for n in range(max(1, mib * 2 // 7 // 25)):
        with open(f"{data}/access-{n}.log", "w") as f:
            for line in range(25 * 17_000):
                f.write(f"{line:08} {made.choice(words)} {made.choice(words)} {made.getrandbits(40)} {made.choice(words)}\n")
    with open(f"{data}/random", "wb") as f:
        for _ in range(mib * 2 // 7):
            f.write(made.randbytes(1 << 20))
    with open(f"{data}/records", "wb") as f:
        for _ in range(mib * 2 // 7 * 128):
            f.write(made.randbytes(5000) + bytes(3192))
    for n in range(mib * 40):
        os.makedirs(f"{data}/small/{n // 1000}", exist_ok=True)
        with open(f"{data}/small/{n // 1000}/{n}", "wb") as f:
            f.write(made.randbytes(made.randrange(200, 7000)))


def insert(path):
    """Piece by piece: what this process ever held counts as memory of every tool that it starts."""
    with open(path, "rb") as old, open(path + ".new", "wb") as new:
        for _ in range(os.path.getsize(path) // 2 >> 20):
            new.write(old.read(1 << 20))
        new.write(b"x" * 1000)
        shutil.copyfileobj(old, new)
    os.replace(path + ".new", path)


def change(data):
    insert(f"{data}/random")
    for n in range(200):
        with open(f"{data}/small/0/{n}", "ab") as f:
            f.write(b"changed")
    with open(f"{data}/new.log", "w") as f:
        f.writelines(f"{n} a new line of a new file {n * n}\n" for n in range(250_000))


def run(command, env=None, job=None):
    """Runs to the end. Seconds of CPU and of the clock, and memory in MB."""
    began = time.monotonic()
    process = subprocess.Popen(command, env={**os.environ, **(env or {})}, stdin=subprocess.PIPE if job else subprocess.DEVNULL,
                               stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if job:
        process.stdin.write(json.dumps(job).encode() + b"\n")
        process.stdin.flush()  # it stays open: its end would end the worker
    output = []
    reader = threading.Thread(target=lambda: output.extend(process.stdout))
    reader.start()
    _, status, used = os.wait4(process.pid, 0)
    took = time.monotonic() - began
    reader.join()
    if status:
        raise SystemExit(f"bench: {' '.join(command[:3])} failed: {b''.join(output[-3:]).decode(errors='replace')}")
    return dict(cpu=used.ru_utime + used.ru_stime, wall=took, memory=used.ru_maxrss / 1024, said=output)


@contextlib.contextmanager
def standing():
    """A process in a control group of its own, and how to stop and start that."""
    one = os.path.exists("/sys/fs/cgroup/freezer")
    group = f"/sys/fs/cgroup/{'freezer/' if one else ''}optimus-bench-{os.getpid()}"
    os.mkdir(group)
    process = subprocess.Popen(["sleep", "100000"])
    try:
        with open(f"{group}/cgroup.procs", "w") as f:
            f.write(str(process.pid))
        if one:
            file = f"{group}/freezer.state"
            yield dict(file=file, frozen="FROZEN", thawed="THAWED", state=file, reached="FROZEN")
        else:
            yield dict(file=f"{group}/cgroup.freeze", frozen="1", thawed="0", state=f"{group}/cgroup.events", reached="frozen 1")
    finally:
        process.kill()
        process.wait()
        while True:  # the kernel lets go of the process a moment later
            with contextlib.suppress(OSError):
                os.rmdir(group)
                break
            time.sleep(0.01)


class Optimus:
    name = "optimus"

    def __init__(self, dir):
        self.repository = f"{dir}/repository"

    def ask(self, task):
        repository = dict(site=dict(directory=self.repository), password="secret")
        return run([f"{BIN}/optimus", "backup-worker"], job=dict(repository=repository, task=task))

    def backup(self, data, freeze=None):
        sources = [dict(name="data", path=data)]
        done = self.ask(dict(backup=dict(workload="bench", host="bench", sources=sources, may_create=True, freeze=freeze)))
        self.made = json.loads(done["said"][-1])["done"]["backup"]
        return done

    def standstill(self, data):
        """Seconds that a process stands still for a backup of what has just changed."""
        with standing() as switch:
            change(data)
            self.backup(data, dict(switches=[switch], at_most="10s"))
        units = dict(h=3600, m=60, s=1, ms=0.001)
        return sum(int(n) * units[unit] for n, unit in re.findall(r"(\d+)(ms|h|m|s)", self.made["frozen"]))

    def restore(self, to):
        return self.ask(dict(restore=dict(snapshot=self.made["snapshot"], target=to)))

    def check(self):
        return self.ask(dict(check=dict(part=dict(number=0, of=1))))


class Restic:
    name = "restic"

    def __init__(self, dir):
        self.repository = f"{dir}/repository"
        self.env = dict(RESTIC_REPOSITORY=self.repository, RESTIC_PASSWORD="secret", RESTIC_CACHE_DIR=f"{dir}/cache")
        run(["restic", "init"], self.env)

    def backup(self, data):
        return run(["restic", "backup", "--quiet", data], self.env)

    def restore(self, to):
        return run(["restic", "restore", "latest", "--target", to], self.env)

    def check(self):
        return run(["restic", "check", "--read-data"], self.env)


class Borg:
    name = "borg"

    def __init__(self, dir):
        self.repository, self.n = f"{dir}/repository", 0
        self.env = dict(BORG_REPO=self.repository, BORG_PASSPHRASE="secret", BORG_BASE_DIR=f"{dir}/base")
        run(["borg", "init", "--encryption", "repokey-blake2"], self.env)

    def backup(self, data):
        self.n += 1
        return run(["borg", "create", "--compression", "zstd,3", f"::{self.n}", data], self.env)

    def restore(self, to):
        os.makedirs(to)
        return run(["env", "-C", to, "borg", "extract", f"::{self.n}"], self.env)

    def check(self):
        return run(["borg", "check", "--verify-data"], self.env)


def size(dir):
    return sum(os.path.getsize(os.path.join(above, name)) for above, _, names in os.walk(dir) for name in names) / (1 << 20)


def round_of(tools, dir, mib):
    data = f"{dir}/data"
    say("writing the files")
    fill(data, mib)
    rows, sizes = [], {tool.name: 0 for tool in tools}
    for n, step in enumerate(STEPS):
        if step == "changed":
            change(data)
        if step == "records":
            insert(f"{data}/records")
        for tool in tools[n % len(tools):] + tools[:n % len(tools)]:
            say(f"{tool.name}: {step}")
            match step:
                case "restore":
                    os.sync()  # files that were removed before may hold up whoever writes next
                    done = tool.restore(f"{dir}/restored")
                    began = time.monotonic()
                    os.sync()
                    rows.append((step, "until on disk", "s", tool.name, done["wall"] + time.monotonic() - began))
                    shutil.rmtree(f"{dir}/restored")
                case "check":
                    done = tool.check()
                case _:
                    done = tool.backup(data)
            rows += [(step, what, unit, tool.name, done[what]) for what, unit in [("cpu", "s"), ("wall", "s"), ("memory", "MB")]]
            now = size(tool.repository)
            if step == "first":
                rows.append((step, "repository", "MiB", tool.name, now))
            if step in ("changed", "records"):
                rows.append((step, "growth", "MiB", tool.name, now - sizes[tool.name]))
            sizes[tool.name] = now
    if os.geteuid() == 0:
        say("optimus: standstill")
        ours = next(tool for tool in tools if tool.name == "optimus")
        rows.append(("standstill", "wall", "s", "optimus", ours.standstill(data)))
    return rows


def programs():
    """Where those of the newest PostgreSQL are, if there is one. Debian keeps the versions apart."""
    return max(glob.glob("/usr/lib/postgresql/*/bin"), key=lambda dir: int(dir.split("/")[-2]), default=None)


# It refuses to run as root.
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"] if os.geteuid() == 0 else []


def give(path):
    if AS_POSTGRES:
        shutil.chown(path, "postgres", "postgres")


@contextlib.contextmanager
def postgres(data, *settings):
    """A server, once it takes changes: its directory for connections, and what asks it."""
    with tempfile.TemporaryDirectory(prefix="pg-") as socket:
        os.chmod(socket, 0o777)
        settings = ["listen_addresses=", f"unix_socket_directories={socket}", *settings]
        with open(f"{socket}/log", "w") as log:
            server = subprocess.Popen([*AS_POSTGRES, f"{programs()}/postgres", "-D", data, *(part for one in settings for part in ("-c", one))],
                                      cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        def ask(query):
            done = subprocess.run([f"{programs()}/psql", "-h", socket, "-U", "postgres", "-qAtc", query], capture_output=True, text=True)
            return done.stdout.strip() if done.returncode == 0 else None

        try:
            while ask("select pg_is_in_recovery()") != "f":
                if server.poll() is not None:
                    raise SystemExit(f"bench: PostgreSQL ended:\n{open(f'{socket}/log').read()[-2000:]}")
                time.sleep(0.05)
            yield socket, ask
        finally:
            server.send_signal(signal.SIGINT)
            server.wait()


def moment(dir, turn):
    """Has a database of which something was lost come back as it was in the second before."""
    os.chmod(dir, 0o711)
    volume, plain, inbox, log = (f"{dir}/{name}" for name in ("volume", "plain", "inbox", "log"))
    for made in (volume, plain, inbox):
        os.makedirs(made)
        give(made)
    data = f"{volume}/db"

    def pgbench(socket, *args):
        run([f"{programs()}/pgbench", "-U", "postgres", "-h", socket, *args, "postgres"])

    say("postgres: making a database")
    run([*AS_POSTGRES, f"{programs()}/initdb", "-D", data, "--username=postgres", "--auth=trust", "--no-locale", "--no-sync"])
    with postgres(data) as (socket, _):
        pgbench(socket, "-i", "-q", "-s", str(SCALE))
    places = [f"{dir}/by-{kind.name}" for kind in (Optimus, Restic)]
    for place in places:
        os.makedirs(place)
    ours, restic = Optimus(places[0]), Restic(places[1])
    made = ours.ask(dict(backup=dict(workload="bench", host="bench", sources=[dict(name="data", path=volume)], may_create=True, wal=log)))
    snapshot = json.loads(made["said"][-1])["done"]["backup"]["snapshot"]
    restic.backup(volume)
    archive = f"cp %p {plain}/.%f && mv {plain}/.%f {plain}/%f && ln {plain}/%f {inbox}/%f"
    with postgres(data, "archive_mode=on", f"archive_command={archive}") as (socket, ask):
        pgbench(socket, "-n", "-c", "4", "-t", str(CHANGES // 4))
        second = ask("""select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"')""")
        time.sleep(1)  # the mistake is of the next one
        ask("drop table pgbench_history")
        last = ask("select pg_walfile_name(pg_switch_wal() - 1)")
        while not os.path.exists(f"{inbox}/{last}"):
            time.sleep(0.05)
    with open(f"{data}/global/pg_control", "rb") as f:
        system = int.from_bytes(f.read(8), "little")
    ours.ask(dict(take=dict(inbox=inbox, log=log, system=system)))

    def by_optimus(to):
        ours.ask(dict(restore=dict(snapshot=snapshot, target=to, replay=dict(wal=log, until=second))))
        return f"{to}/data/db"

    def by_restic(to):
        restic.restore(to)
        back = f"{to}{volume}/db"
        with open(f"{back}/postgresql.auto.conf", "a") as f:
            f.write(f"restore_command = 'cp {plain}/%f \"%p\"'\nrecovery_target_action = 'promote'\n"
                    f"recovery_target_time = '{second.replace('T', ' ').replace('Z', '+00')}'\n")
        with open(f"{back}/recovery.signal", "w"):
            give(f"{back}/recovery.signal")
        return back

    rows, tools = [], [("optimus", by_optimus), ("restic", by_restic)]
    for name, restore in tools[turn % 2:] + tools[:turn % 2]:
        say(f"{name}: moment")
        to = f"{dir}/back"
        os.makedirs(to)
        os.sync()  # what was written before may hold up whoever writes next
        began = time.monotonic()
        with postgres(restore(to)) as (_, ask):
            rows.append(("moment", "wall", "s", name, time.monotonic() - began))
            if ask("select count(*) from pgbench_history") != str(CHANGES):
                raise SystemExit(f"bench: {name} brought back another moment")
        shutil.rmtree(to)
    return rows


def judge(found):
    """Which bars hold: a line each."""
    for step, what, peer, most in BARS:
        tools = next((tools for (s, w, _), tools in found.items() if (s, w) == (step, what)), None)
        if tools is None:
            yield dict(bar=f"{step} {what}", most=most, beside=peer, holds=None)
            continue
        ours = statistics.median(tools["optimus"])
        value = ours / statistics.median(tools[peer]) if peer else ours
        yield dict(bar=f"{step} {what}", most=most, beside=peer, value=round(value, 3), holds=value <= most)


def main(argv, build):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--size", type=int, default=1024, help="MiB of files")
    parser.add_argument("--runs", type=int, default=2)
    parser.add_argument("--dir", help="where everything lies; a directory on the disk to measure")
    args = parser.parse_args(argv)
    subprocess.run([os.path.join(ROOT, "scripts/setup"), "backup"], check=True, stdout=sys.stderr)
    if "OPTIMUS_BIN" not in os.environ:
        build()
    for version in (["restic", "version"], ["borg", "--version"]):
        say(subprocess.run(version, capture_output=True, text=True, check=True).stdout.strip())
    found = {}
    for n in range(args.runs):
        with contextlib.ExitStack() as stack:
            dir = stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
            places = [os.path.join(dir, kind.name) for kind in (Optimus, Restic, Borg)]
            for place in places:
                os.makedirs(place)
            tools = [kind(place) for kind, place in zip((Optimus, Restic, Borg), places)]
            tools = tools[n % 3:] + tools[:n % 3]
            rows = round_of(tools, dir, args.size)
            if programs():
                with tempfile.TemporaryDirectory(dir=args.dir) as another:
                    rows += moment(another, n)
            for step, what, unit, tool, value in rows:
                found.setdefault((step, what, unit), {}).setdefault(tool, []).append(value)
    if not args.json:
        print("| backup | what | unit | ours | restic | ratio | borg | ratio |\n|---|---|---|---|---|---|---|---|")
    for (step, what, unit), tools in found.items():
        ours = statistics.median(tools["optimus"])
        peers = {name: statistics.median(tools[name]) for name in ("restic", "borg") if name in tools}
        if args.json:
            beside = [dict(peer=round(peer, 3), peer_name=name, ratio=round(ours / peer, 3)) for name, peer in peers.items()]
            for peer in beside or [{}]:
                print(json.dumps(dict(bench="backup", metric=f"{step} {what}", unit=unit, ours=round(ours, 3), **peer)))
        else:
            cells = [f"{peers[name]:.1f} | {ours / peers[name]:.2f}" if name in peers else " | " for name in ("restic", "borg")]
            print(f"| {step} | {what} | {unit} | {ours:.{1 if peers else 2}f} | {' | '.join(cells)} |")
    if not args.json:
        print("\n| bar | at most | found | holds |\n|---|---|---|---|")
    for bar in judge(found):
        if args.json:
            print(json.dumps(dict(bench="backup", **bar)))
        else:
            most = f"{bar['most']} x {bar['beside']}" if bar["beside"] else bar["most"]
            holds = {True: "yes", False: "**no**", None: "not measured"}[bar["holds"]]
            print(f"| {bar['bar']} | {most} | {bar.get('value', '')} | {holds} |")
