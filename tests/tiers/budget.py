#!/usr/bin/env python3
"""Checks that the default tier's system tests fit in their budget. It reads tests/tiers/times.txt, and times nothing.

Usage: cargo nextest list --message-format json | budget.py
"""

import sys

import changed
import schedule
import tiers
from schedule import SYSTEM_BINARIES, Table
from tiers import Entry, Tests, TierError

# In minutes of a run on the reference machine. A slow machine takes five times as long, and must also compile within CI's 90 minutes.
BUDGET_MINUTES = 5.2


def default_minutes(tests: Tests, extended: list[Entry], table: Table) -> float:
    """Fails if a system test of the default tier has no recorded time, or if all of them together exceed the budget."""
    default = [
        (binary, test)
        for binary in SYSTEM_BINARIES
        for test in sorted(tests.get(binary, ()))
        if not any(entry.matches(binary, test) for entry in extended)
    ]
    if unrecorded := [test for binary, test in default if (binary, test) not in table.times]:
        raise TierError(f"some tests have no recorded time; run: scripts/test --record-times {' '.join(unrecorded)}")
    total = sum(schedule.minutes(table.times[key]) for key in default)
    if total > BUDGET_MINUTES:
        raise TierError(
            f"the default tier's system tests take {total:.1f} minutes, and their budget is {BUDGET_MINUTES}; "
            f"list some in {tiers.EXTENDED}, or make them faster"
        )
    return total


def main() -> None:
    try:
        tests = tiers.parse_listing(sys.stdin.read())
        extended = tiers.parse_extended((tiers.ROOT / tiers.EXTENDED).read_text())
        total = default_minutes(tests, extended, schedule.parse_table(schedule.TABLE.read_text()))
        changed.check_areas(changed.parse_areas((tiers.ROOT / changed.AREAS).read_text()), tests, extended)
        print(f"the default tier's system tests take {total:.1f} of their {BUDGET_MINUTES} minutes")
    except TierError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
