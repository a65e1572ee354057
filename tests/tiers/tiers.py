#!/usr/bin/env python3
"""Prints the nextest filterset of the default tier, after checking the lists of tests against the built tests.

Usage: cargo nextest list --message-format json | tiers.py [--partial] [--without-root]

With --partial, only some test binaries are listed, and the entries of the others are not checked.
With --without-root, it prints the filterset of the tests that need no root instead.
"""

import json
import re
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
EXTENDED = "tests/extended.txt"
NEEDS_ROOT = "tests/needs-root.txt"
GUIDE = "docs/development/testing.md"
FEATURES_HEADING = "## End-to-end tests by feature\n"
CONSOLE_TESTS = "web/e2e/"

# The names of the tests in each binary.
Tests = dict[str, set[str]]


class TierError(Exception):
    """A list of tests is malformed or outdated."""


class Entry(NamedTuple):
    """One test of a binary, or a whole module if the name ends in `::`, or all tests if the name is `*`."""

    binary: str
    name: str

    def __str__(self) -> str:
        return f"{self.binary} {self.name}"

    def pattern(self) -> str:
        if self.name == "*":
            return "^"
        return f"^{self.name}" if self.name.endswith("::") else f"^{self.name}$"

    def matches(self, binary: str, test: str) -> bool:
        return binary == self.binary and re.search(self.pattern(), test) is not None


def parse_entry(text: str, file: str) -> Entry:
    if not re.fullmatch(r"[\w-]+ ([\w:]+|\*)", text):
        raise TierError(f"{file}: `{text}` is not BINARY TEST or BINARY MODULE::")
    return Entry(*text.split())


def parse_extended(text: str, file: str = EXTENDED) -> list[Entry]:
    return [parse_entry(line, file) for line in text.splitlines() if line and not line.startswith("#")]


def parse_features(guide: str) -> list[Entry]:
    """Returns the Rust tests in the last column of the guide's feature table. Fails if a feature has no test."""
    section = guide.partition(FEATURES_HEADING)[2].partition("\n## ")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("|")][2:]
    cells = [row[-2] for row in rows]
    for row in rows:
        if "`" not in row[-2] and CONSOLE_TESTS not in row[-2]:
            raise TierError(f"{GUIDE}: the feature `{row[1].strip()}` names no test")
    entries = [parse_entry(text, GUIDE) for cell in cells for text in re.findall(r"`([^`]*)`", cell)]
    if not entries:
        raise TierError(f"{GUIDE}: no tests are listed under `{FEATURES_HEADING.strip()}`")
    return entries


def parse_listing(text: str) -> Tests:
    tests: Tests = {}
    for suite in json.loads(text)["rust-suites"].values():
        tests.setdefault(suite["binary-name"], set()).update(suite["testcases"])
    return tests


def unmatched(tests: Tests, entries: list[Entry], file: str) -> list[str]:
    return [
        f"{file}: `{entry}` matches no test; correct or remove the line"
        for entry in entries
        if not any(entry.matches(entry.binary, test) for test in tests.get(entry.binary, ()))
    ]


def all_except(entries: list[Entry]) -> str:
    skipped = " | ".join(f"(binary(={entry.binary}) & test(/{entry.pattern()}/))" for entry in entries)
    return f"not ({skipped})" if skipped else "all()"


def default_filterset(tests: Tests, extended: list[Entry], features: list[Entry], partial: bool) -> str:
    """Fails if an entry matches no test, or if a feature's test is not in the default tier."""
    if partial:
        extended = [entry for entry in extended if entry.binary in tests]
        features = [entry for entry in features if entry.binary in tests]
    problems = unmatched(tests, extended, EXTENDED)
    for feature in features:
        if feature.name not in tests.get(feature.binary, ()):
            problems.append(f"{GUIDE}: `{feature}` is not a test; correct the feature table")
        elif any(entry.matches(feature.binary, feature.name) for entry in extended):
            problems.append(f"{GUIDE}: `{feature}` must run in the default tier; remove it from {EXTENDED}")
    if problems:
        raise TierError("\n".join(problems))
    return all_except(extended)


def unprivileged_filterset(tests: Tests, needs_root: list[Entry], partial: bool) -> str:
    """Fails if an entry matches no test."""
    needs_root = [entry for entry in needs_root if entry.binary in tests or not partial]
    if problems := unmatched(tests, needs_root, NEEDS_ROOT):
        raise TierError("\n".join(problems))
    return all_except(needs_root)


def main() -> None:
    try:
        extended = parse_extended((ROOT / EXTENDED).read_text())
        features = parse_features((ROOT / GUIDE).read_text())
        needs_root = parse_extended((ROOT / NEEDS_ROOT).read_text(), NEEDS_ROOT)
        tests = parse_listing(sys.stdin.read())
        partial = "--partial" in sys.argv
        default = default_filterset(tests, extended, features, partial)
        unprivileged = unprivileged_filterset(tests, needs_root, partial)
        print(unprivileged if "--without-root" in sys.argv else default)
    except TierError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
