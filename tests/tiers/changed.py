#!/usr/bin/env python3
"""Selects the extended tests of the areas that differ from a commit, as many as fit in the time, and names the rest.

Usage: cargo nextest list --message-format json | changed.py COMMIT

It prints one selected test on each line, as `BINARY TEST`.
"""

import re
import subprocess
import sys
from typing import NamedTuple

import schedule
import tiers
from schedule import SYSTEM_BINARIES, Table
from tiers import Entry, Tests, TierError

AREAS = "tests/tiers/areas.txt"
MINUTES_MAX = 20.0
# The console's extended flows are not in nextest's listing, and count as one test.
CONSOLE = Entry("web", "flows")
TEST_FILE = re.compile(r"(?:tests|agent)/tests/(\w+)/(.+?)(?:/mod)?\.rs")


class Area(NamedTuple):
    """A file or folder, and the tests that cover it, the closest first."""

    path: str
    entries: list[Entry]


class Selection(NamedTuple):
    selected: list[Entry]
    minutes: float
    over_time: list[Entry]
    unrecorded: list[Entry]


def parse_areas(text: str) -> list[Area]:
    areas = []
    for line in text.replace("\n ", " ").splitlines():
        if line and not line.startswith("#"):
            paths, _, modules = line.partition(": ")
            entries = [tiers.parse_entry(module.strip(), AREAS) for module in modules.split(",")]
            areas += [Area(path, entries) for path in paths.split()]
    return areas


def extended_tests(tests: Tests, extended: list[Entry]) -> list[Entry]:
    listed = [Entry(binary, test) for binary, names in tests.items() for test in sorted(names)]
    return [test for test in listed if any(entry.matches(*test) for entry in extended)] + [CONSOLE]


def check_areas(areas: list[Area], tests: Tests, extended: list[Entry]) -> None:
    """Fails if the table is outdated, or if no area selects some extended system test."""
    entries = sorted({entry for area in areas for entry in area.entries if entry.binary in SYSTEM_BINARIES})
    problems = tiers.unmatched(tests, entries, AREAS)
    problems += [f"{AREAS}: no path starts with {area.path}" for area in areas if not any(tiers.ROOT.glob(f"{area.path.rstrip('/')}*"))]
    problems += [
        f"{AREAS}: no area has `{test}`; add its module to one"
        for test in extended_tests(tests, extended)
        if test.binary in SYSTEM_BINARIES and not any(entry.matches(*test) for entry in entries if entry.name != "*")
    ]
    if problems:
        raise TierError("\n".join(problems))


def distance(test: Entry, files: list[str], areas: list[Area]) -> int | None:
    """A test whose own file has changed is the closest. The others have their position in the most specific area of a file."""
    found = []
    for file in files:
        if (own := TEST_FILE.fullmatch(file)) and Entry(own[1], own[2].replace("/", "::") + "::").matches(*test):
            return 0
        matching = [area for area in areas if file.startswith(area.path)]
        longest = max((len(area.path) for area in matching), default=0)
        for area in matching:
            found += [at for at, entry in enumerate(area.entries, 1) if len(area.path) == longest and entry.matches(*test)]
    return min(found, default=None)


def select(candidates: list[Entry], files: list[str], areas: list[Area], table: Table) -> Selection:
    related = [(at, test) for test in candidates if (at := distance(test, files, areas)) is not None]
    recorded = [(at, schedule.minutes(table.times[test]), test) for at, test in related if test in table.times]
    selected, over_time, total = [], [], 0.0
    for _, minutes, test in sorted(recorded):
        if total + minutes <= MINUTES_MAX:
            selected.append(test)
            total += minutes
        else:
            over_time.append(test)
    return Selection(selected, total, over_time, [test for _, test in related if test not in table.times])


def changed_files(commit: str) -> list[str]:
    """Returns the files that differ from the commit, including those that are not tracked yet."""
    commands = [["diff", "--name-only", "--no-renames", "-z", commit, "--"], ["ls-files", "--others", "--exclude-standard", "-z"]]
    outputs = [subprocess.run(["git", *words], cwd=tiers.ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout for words in commands]
    return [file for output in outputs for file in output.split("\0") if file]


def main() -> None:
    try:
        tests = tiers.parse_listing(sys.stdin.read())
        candidates = extended_tests(tests, tiers.parse_extended((tiers.ROOT / tiers.EXTENDED).read_text()))
        areas = parse_areas((tiers.ROOT / AREAS).read_text())
    except TierError as error:
        sys.exit(f"error: {error}")
    selection = select(candidates, changed_files(sys.argv[1]), areas, schedule.parse_table(schedule.TABLE.read_text()))
    for reason, left_out in [("they do not fit in the time", selection.over_time), ("they have no recorded time", selection.unrecorded)]:
        if left_out:
            print(f"left to `make test-all`, because {reason}:", *(f"  {test}" for test in left_out), sep="\n", file=sys.stderr)
    print(f"selected {len(selection.selected)} extended tests, with {selection.minutes:.1f} recorded minutes", file=sys.stderr)
    for test in selection.selected:
        print(test)


if __name__ == "__main__":
    main()
