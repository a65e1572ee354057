"""Measures searches of the log history beside `zstd -dc | rg`, and Raft commits during a flood of logs."""

import http.client
import json
import os
import ssl
import statistics
import subprocess
import sys
import time
import urllib.parse
from pathlib import Path

from database_hosts import kill_users_of, output, wait_for
from ingress_cluster import OPTIMUS
from ingress_peers import BIN

ROUNDS = 3
# Each search has its query and ripgrep's arguments. None matches, so all of the history is read.
SEARCHES = {
    "A word, in any case": ("deadlock", ["-i", "deadlock"]),
    "A regular expression": (r"/after \d{4,} ms/", [r"after \d{4,} ms"]),
    "A field": ("@request_id:0123456789abcdef", ['"request_id": "0123456789abcdef"']),
}
QUERIES = ("logs flood --search deadlock", "logs flood --search orders --limit 5000", "errors flood")
COMMITS = 1000
COMMIT_PAUSE = 0.01
FLOOD = """project = "bench"
service.idle = {{ run = "true", replicas = 0 }}
service.flood = {{ run = "while :; do head -c 2000000 {sample}; echo; sleep 0.1; done", cpu = "0.1..1", replicas = 0 }}
"""


def usage(*command: str | Path) -> tuple[float, float]:
    """Returns the CPU seconds and the peak memory in MB of a command with its children."""
    report = subprocess.run(["time", "--quiet", "--format=%U %S %M", *command], capture_output=True, text=True, check=False).stderr
    user, system, memory = map(float, report.split())
    return user + system, memory / 1000


def searches(directory: Path, sample: Path) -> None:
    program = BIN / "history_bench"
    # The time and the stream add 16 bytes to a line.
    copies = round(10**9 / (sample.stat().st_size + 16 * sample.read_text().count("\n")))
    small, large = directory / "small", directory / "large"
    for store, factor in ((small, 1), (large, 10)):
        subprocess.run([program, "fill", store, sample, str(copies * factor)], check=True)
    print(f"1 GB takes {sum(path.stat().st_size for path in small.glob('*/*')) / 10**6:.0f} MB\n")
    print("| Search of 1 GB | Optimus | `zstd -dc \\| rg` | Ratio |\n|---|---|---|---|")
    for name, (query, arguments) in SEARCHES.items():
        peer = ["sh", "-c", 'zstd -dc "$0"/*/*.zst | rg -c "$@"', str(small), *arguments]
        rounds = [(usage(program, "search", small, query)[0], usage(*peer)[0]) for _ in range(ROUNDS)]
        ours, theirs = map(statistics.median, zip(*rounds, strict=True))
        print(f"| {name} | {ours:.2f} s | {theirs:.2f} s | {ours / theirs:.2f} |", flush=True)
    times = [[int(output(str(program), "recent", str(store))) / 1000 for store in (small, large)] for _ in range(ROUNDS)]
    one, ten = map(statistics.median, zip(*times, strict=True))
    print(f"\nThe newest 100 lines of an hour: {one:.1f} ms with 1 GB, {ten:.1f} ms with 10 GB ({ten / one:.2f})")
    seconds, memory = usage(program, "summarize", small)
    print(f"Errors, a histogram and a page of 5,000 lines of 1 GB: {seconds:.2f} s, in a process of {memory:.0f} MB", flush=True)


def commit_latencies(credentials: dict[str, str]) -> list[float]:
    """Changes a rule of an environment repeatedly, and returns the milliseconds that each request took."""
    address = urllib.parse.urlsplit(credentials["url"]).netloc
    context = ssl.create_default_context(cadata=credentials["ca_pem"])
    connection = http.client.HTTPSConnection(address, context=context)
    headers = {"authorization": f"Bearer {credentials['token']}", "content-type": "application/json"}
    latencies = []
    for number in range(COMMITS):
        started = time.monotonic()
        connection.request("PUT", "/v1/projects/bench/envs/other", json.dumps({"protected": number % 2 == 0}), headers)
        response = connection.getresponse()
        body = response.read()
        if response.status != http.HTTPStatus.OK:
            sys.exit(f"bench: {body!r}")
        latencies.append(1000 * (time.monotonic() - started))
        time.sleep(COMMIT_PAUSE)
    return latencies


def query_memory(server: int, query: str, env: dict[str, str]) -> float:
    """Returns the MB by which a command raises the peak memory of the server's process."""

    def peak() -> int:
        return int(Path(f"/proc/{server}/status").read_text().split("VmHWM:")[1].split()[0])

    Path(f"/proc/{server}/clear_refs").write_text("5")  # resets the peak to the current size
    before = peak()
    output(OPTIMUS, *query.split(), env=env)
    return (peak() - before) / 1000


def commits(directory: Path, sample: Path) -> None:
    env = {"PATH": os.environ["PATH"], "HOME": f"{directory}/home", "OPTIMUS_CONTAINER_ENGINE": f"{directory}/none"}
    (directory / "project").mkdir()
    (directory / "project/optimus.toml").write_text(FLOOD.format(sample=sample))
    with open(directory / "dev.log", "w") as log:
        dev = subprocess.Popen([OPTIMUS, "dev"], env=env, stdout=log, stderr=log)
    try:
        wait_for("the cluster", lambda: output(OPTIMUS, "domains", "set", "--acme=off", env=env) is not None)
        output(OPTIMUS, "deploy", f"{directory}/project", env=env)
        credentials = json.loads(next(directory.glob("home/.config/optimus/**/*.json")).read_text())
        latencies: list[list[float]] = [[], []]
        for replicas in (0, 1) * ROUNDS:
            output(OPTIMUS, "scale", "flood", str(replicas), env=env)
            time.sleep(5 if replicas else 15)  # the history takes what the last flood left on the node
            latencies[replicas] += commit_latencies(credentials)
        calm, flooded = (statistics.quantiles(values, n=100)[98] for values in latencies)
        print(f"p99 of a commit through the API: {calm:.1f} ms, and {flooded:.1f} ms during a flood ({flooded / calm:.2f})")
        for query in QUERIES:
            print(f"`optimus {query}` during the flood adds {query_memory(dev.pid, query, env):.0f} MB")
    finally:
        dev.terminate()
        dev.wait()
        kill_users_of(directory)
