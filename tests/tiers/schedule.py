#!/usr/bin/env python3
"""Decides how many tests run at once, from this machine's speed and the times in tests/tiers/times.txt.

Usage: schedule.py probe >MACHINE          Measures the free cores and their speed.
       schedule.py config MACHINE FILE     Writes nextest's settings for each test to FILE, and prints the number of slots.
       schedule.py record MACHINE TIMES    Updates the table with the times that the wrapper recorded for the tests that passed.
"""

import os
import random
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

TABLE = Path(__file__).with_name("times.txt")
HEADER = """\
# The times of tests, as `BINARY TEST ELAPSED CPU` in seconds. `scripts/test --record-times` updates this file.
# The first line is the speed of the reference machine, to which all times are converted.
"""
# These binaries start real servers, and mostly wait for them.
SYSTEM_BINARIES = ("agent", "backup", "cluster", "e2e")
# Faster tests of the other binaries are left out of the table.
ELAPSED_MIN = 4.0
REFERENCE_CORES = 2
SLOTS_PER_CORE = 100
# The rest is for bursts and for the console's tests. On a saturated host, leases expire.
TARGET_LOAD = 0.7
# A test that mostly waits still has bursts, and needs memory.
SLOTS_MIN = 12
# Even a slow or busy machine runs the first number of tests at once. More than the second would run out of ports.
AT_ONCE_MIN = 3
AT_ONCE_MAX = 30
PRIORITY_MAX = 100
PROBE_SECONDS = 0.3
PROBE_ROUNDS = 3


class Machine(NamedTuple):
    """The cores that other programs leave free, and the megabytes that one of them compresses in a second."""

    cores: float
    speed: float


class Times(NamedTuple):
    elapsed: float
    cpu: float

    def slowed(self, factor: float) -> "Times":
        """On a slower machine, a test computes for longer and waits just as long."""
        return Times(self.elapsed + min(self.cpu, self.elapsed) * (factor - 1), self.cpu * factor)


class Run(NamedTuple):
    """One line of the wrapper's output."""

    binary: str
    test: str
    times: Times
    leftovers: int
    has_passed: bool


class Table(NamedTuple):
    """The recorded times by binary and test, on a machine of this speed."""

    speed: float
    times: dict[tuple[str, str], Times]


# A new end-to-end test may be long, so it starts early. Other unlisted tests fill the gaps at the end.
UNLISTED = {"binary(=e2e) | binary(=backup)": Times(20, 7), "all()": Times(1, 0.25)}


def probe() -> Machine:
    """Keeps every core busy for a moment. The best round counts, so that a brief disturbance does not slow the whole run."""
    data = bytes(random.Random(0).choices(b"abcdefghijklmnop", k=100_000))
    threads = len(os.sched_getaffinity(0))

    def compress_until(deadline: float) -> int:
        size = 0
        while not size or time.monotonic() < deadline:
            # zlib releases the interpreter's lock.
            zlib.compress(data)
            size += len(data)
        return size

    def measure() -> Machine:
        began, cpu_before = time.monotonic(), time.process_time()
        with ThreadPoolExecutor(threads) as pool:
            size = sum(pool.map(compress_until, [began + PROBE_SECONDS] * threads))
        cpu = time.process_time() - cpu_before
        return Machine(cpu / (time.monotonic() - began), size / cpu / 1e6)

    return Machine(*map(max, zip(*(measure() for _ in range(PROBE_ROUNDS)), strict=True)))


def parse_runs(text: str) -> list[Run]:
    return [
        Run(suite.rpartition("::")[2], test, Times(float(elapsed), float(cpu)), int(leftovers), result == "passed")
        for suite, test, elapsed, cpu, leftovers, result in map(str.split, text.splitlines())
    ]


def parse_table(text: str) -> Table:
    (speed,), *rows = [line.split() for line in text.splitlines() if not line.startswith("#")]
    return Table(float(speed), {(binary, test): Times(float(elapsed), float(cpu)) for binary, test, elapsed, cpu in rows})


def format_table(table: Table) -> str:
    rows = [
        f"{binary} {test} {max(times.elapsed, 1):.0f} {times.cpu:.1f}\n"
        for (binary, test), times in sorted(table.times.items())
        if binary in SYSTEM_BINARIES or times.elapsed >= ELAPSED_MIN
    ]
    return f"{HEADER}{table.speed:.1f}\n" + "".join(rows)


def updated(table: Table, speed: float, runs: list[Run]) -> Table:
    """Adds runs from a machine of this speed. A failed test may have ended early."""
    new = {(run.binary, run.test): run.times.slowed(speed / table.speed) for run in runs if run.has_passed}
    return Table(table.speed, table.times | new)


def total_slots(machine: Machine) -> int:
    return max(round(machine.cores * TARGET_LOAD * SLOTS_PER_CORE), AT_ONCE_MIN * SLOTS_MIN)


def slots(times: Times, total: int) -> int:
    """Charges a test its average load."""
    load = round(SLOTS_PER_CORE * times.cpu / times.elapsed)
    return min(max(load, SLOTS_MIN, -(-total // AT_ONCE_MAX)), total // AT_ONCE_MIN)


def minutes(times: Times) -> float:
    """Returns what a test adds to a run on the reference machine, where it shares the slots with others."""
    total = total_slots(Machine(REFERENCE_CORES, 0))
    return max(times.elapsed * slots(times, total) / total, times.cpu / (REFERENCE_CORES * TARGET_LOAD)) / 60


def nextest_config(table: Table, machine: Machine) -> str:
    """Returns one override for each test. Long tests start first, so that the run does not end by waiting for one."""
    # A faster machine earns no further tests, because the probe says nothing about its disk.
    factor = max(1.0, table.speed / machine.speed)
    listed = {f"test(={test})": times for (_, test), times in table.times.items()}
    return "".join(
        f"[[profile.default.overrides]]\nfilter = '{filterset}'\n"
        f"threads-required = {slots(times.slowed(factor), total_slots(machine))}\n"
        f"priority = {min(round(times.elapsed), PRIORITY_MAX)}\n"
        for filterset, times in (listed | UNLISTED).items()
    )


def read_machine(path: str) -> Machine:
    return Machine(*map(float, Path(path).read_text().split()))


def main() -> None:
    match sys.argv[1:]:
        case ["probe"]:
            print("{:.1f} {:.1f}".format(*probe()))
        case ["config", machine, file]:
            Path(file).write_text(nextest_config(parse_table(TABLE.read_text()), read_machine(machine)))
            print(total_slots(read_machine(machine)))
        case ["record", machine, times]:
            runs = parse_runs(Path(times).read_text())
            TABLE.write_text(format_table(updated(parse_table(TABLE.read_text()), read_machine(machine).speed, runs)))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
