"""Measures the cost of logs.

usage: scripts/bench logs [--rounds 31] [PART...]

  searches  searches of 1 GB and 10 GB of history; peer: `zstd -dc | rg`. Needs zstd, ripgrep, GNU time and 3 GB of disk
  commits   the latency of Raft commits with and without a flood of logs, and the memory of queries, in `optimus dev`
  masking   the CPU time that a runner spends on one line, with and without secrets to mask. The workload's time does not count

OPTIMUS_BIN names a directory with the programs to measure. Rounds of the compared variants alternate.
"""

import argparse
import json
import os
import random
import statistics
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import log_history

ROOT = Path(__file__).resolve().parents[2]
PARTS = ("searches", "commits", "masking")
SECRETS = 20
FLOOD_LINES = 400_000
PACED_LINES = 2_000
# The pause lets the runner read each line by itself, as it does for an ordinary service.
PACED_WRITER = "import os, sys, time\nfor line in open(sys.argv[1], 'rb'):\n    os.write(1, line)\n    time.sleep(0.00005)"


def build_runner() -> Path:
    if "OPTIMUS_BIN" in os.environ:
        return Path(os.environ["OPTIMUS_BIN"], "optimus-runner")
    subprocess.run(["cargo", "build", "--quiet", "--release", "-p", "optimus-runner", "--features", "bench"], cwd=ROOT, check=True)
    return Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "release/optimus-runner-bench")


def make_secrets(rng: random.Random, shortest: int) -> list[str]:
    """Returns API keys, passwords and URLs with passwords."""

    def word(length: int, alphabet: str = string.ascii_letters + string.digits) -> str:
        return "".join(rng.choices(alphabet, k=length))

    secrets = [f"{scheme}://shop:{word(24)}@db.internal:5432/shop" for scheme in ("postgres", "redis", "amqp", "https")]
    secrets += [word(shortest), word(64, "0123456789abcdef"), word(40, string.ascii_letters + "+/")]
    return secrets + [f"sk_live_{word(rng.randint(16, 48))}" for _ in range(SECRETS - len(secrets))]


def make_lines(rng: random.Random, count: int, secret: str) -> str:
    """Returns access log, JSON and plain lines. One in a thousand contains the secret."""
    lines = []
    for number in range(count):
        path = f"/api/orders/{rng.randrange(10**6)}"
        request = f"{rng.getrandbits(64):016x}"
        forms = (
            f'10.0.{rng.randrange(256)}.{rng.randrange(256)} - - "GET {path} HTTP/1.1" 200 {rng.randrange(9999)} "https://shop.example/cart"',
            json.dumps({"level": "info", "msg": "request completed", "path": path, "request_id": request, "ms": rng.randrange(500)}),
            f"2026-01-05 12:{rng.randrange(60):02}:07 INFO worker: job {request} finished after {rng.randrange(900)} ms",
        )
        lines.append(f"ValueError: cannot connect to {secret}" if number % 1000 == 999 else rng.choice(forms))
    return "\n".join(lines) + "\n"


def cpu_ns(runner: Path, argv: list[str], secrets: list[str]) -> int:
    """Runs a command under the runner, and returns the runner's CPU time."""
    with tempfile.TemporaryDirectory() as run_dir:
        pairs = [("arg", arg) for arg in argv] + [("log_mask", secret) for secret in secrets]
        pairs += [("env", f"PATH={os.environ['PATH']}"), ("cwd", "/"), ("log_segment", str(8 << 20))]
        Path(run_dir, "start").write_text("optimus-runner start 1\0" + "".join(f"{key}\0{value}\0" for key, value in pairs))
        with subprocess.Popen([runner, run_dir], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
            # The CPU clock of a process (clock_getcpuclockid) is readable until the process is reaped.
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            used = time.clock_gettime_ns(~process.pid << 3 | 2)
        log = b"".join(path.read_bytes() for path in Path(run_dir).glob("log.*"))
    if argv != ["true"] and log.count(b"connect to ***\n" if secrets else b"connect to postgres:") == 0:
        raise SystemExit("bench: the log lacks the lines with the secret")
    return used


def measure(runner: Path, argv: list[str], lines: int, secrets: list[str], rounds: int) -> str:
    """Returns the cells of a table row. The start of the runner is measured separately and subtracted."""
    variants: list[list[str]] = [[], secrets]
    startup = [statistics.median(cpu_ns(runner, ["true"], masked) for _ in range(5)) for masked in variants]
    costs: list[list[float]] = [[], []]
    for number in range(rounds):
        for index in (0, 1) if number % 2 else (1, 0):
            costs[index].append((cpu_ns(runner, argv, variants[index]) - startup[index]) / lines)
    ratios = statistics.quantiles((masked / plain for plain, masked in zip(*costs, strict=True)), n=4)
    plain, masked = map(statistics.median, costs)
    return f"{plain:,.0f} ns | {masked:,.0f} ns | {ratios[1]:.2f} ({ratios[0]:.2f} to {ratios[2]:.2f})"


def main(arguments: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=31)
    parser.add_argument("parts", nargs="*", metavar="PART", default=PARTS)
    options = parser.parse_args(arguments)
    if not set(options.parts) <= set(PARTS):
        parser.error(f"the parts are {', '.join(PARTS)}")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        sample = directory / "sample"
        sample.write_text(make_lines(random.Random(1), FLOOD_LINES, "db.internal"))
        if "searches" in options.parts:
            build()
            log_history.searches(directory, sample)
        if "commits" in options.parts:
            build()
            log_history.commits(directory, sample)
    if "masking" in options.parts:
        masking(options.rounds)


def masking(rounds: int) -> None:
    runner = build_runner()
    rng = random.Random(1)
    print(f"| Output | Shortest secret | No secrets | {SECRETS} secrets | Ratio (quartiles) |\n|---|---|---|---|---|")
    for name, writer, count, shortest in (
        ("One write for each line", [sys.executable, "-c", PACED_WRITER], PACED_LINES, 6),
        ("Flood", ["cat"], FLOOD_LINES, 16),
        ("Flood", ["cat"], FLOOD_LINES, 6),
    ):
        secrets = make_secrets(rng, shortest)
        with tempfile.NamedTemporaryFile("w") as source:
            source.write(make_lines(rng, count, secrets[0]))
            source.flush()
            print(f"| {name} | {shortest} bytes | {measure(runner, [*writer, source.name], count, secrets, rounds)} |", flush=True)
