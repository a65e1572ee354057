"""Tests of the default tier's budget, and of the selection of extended tests for a change."""

import unittest

import budget
import changed
import tiers
from schedule import Table, Times
from tiers import Entry, TierError

TESTS = {"e2e": {"logs::follows", "logs::rotates", "builds::caches", "builds::go::compiles"}, "cli": {"logs::lists"}}
EXTENDED = tiers.parse_extended("e2e logs::rotates\ne2e builds::")
AREAS = changed.parse_areas("agent/: e2e builds::, e2e logs::\nagent/src/logs/ common/log-text/: e2e logs::,\n  web flows\n")


def table(**minutes: float) -> Table:
    """Each test keeps 1.4 cores busy, which is all that a run on two cores uses."""
    times = {name: Times(60 * count, 84 * count) for name, count in minutes.items()}
    return Table(50, {("e2e", test): times[name] for test in TESTS["e2e"] if (name := test.rpartition("::")[2]) in times})


def select(files: list[str], **minutes: float) -> list[list[str]]:
    selection = changed.select(changed.extended_tests(TESTS, EXTENDED), files, AREAS, table(**minutes))
    return [[test.name.rpartition("::")[2] for test in tests] for tests in (selection.selected, selection.over_time, selection.unrecorded)]


class BudgetTests(unittest.TestCase):
    def test_only_system_tests_of_the_default_tier_count(self) -> None:
        self.assertAlmostEqual(budget.default_minutes(TESTS, EXTENDED, table(follows=2, rotates=500)), 2)

    def test_exceeded_budget_fails(self) -> None:
        with self.assertRaisesRegex(TierError, "their budget is"):
            budget.default_minutes(TESTS, EXTENDED, table(follows=budget.BUDGET_MINUTES + 1))

    def test_test_without_a_time_fails(self) -> None:
        with self.assertRaisesRegex(TierError, "--record-times logs::follows$"):
            budget.default_minutes(TESTS, EXTENDED, table(rotates=1))


class ChangedTests(unittest.TestCase):
    def test_most_specific_area_decides(self) -> None:
        self.assertEqual(select(["agent/src/logs/pull.rs"], rotates=1, caches=1), [["rotates"], [], ["flows"]])
        self.assertEqual(select(["README.md"], rotates=1, caches=1), [[], [], []])

    def test_closest_tests_fill_the_time_and_the_rest_are_named(self) -> None:
        minutes = {"rotates": 8, "caches": 9, "compiles": 10}
        self.assertEqual(select(["agent/src/lib.rs"], **minutes), [["caches", "compiles"], ["rotates"], []])
        self.assertEqual(select(["agent/src/lib.rs", "tests/tests/e2e/logs.rs"], **minutes), [["rotates", "caches"], ["compiles"], []])

    def test_outdated_or_incomplete_areas_fail(self) -> None:
        changed.check_areas(AREAS, TESTS, EXTENDED)
        for areas, problem in [
            (AREAS[1:], "no area has `e2e builds::caches`"),
            ([*AREAS, changed.Area("gone/", [])], "no path starts with gone/"),
            ([*AREAS, changed.Area("cli/", [Entry("e2e", "gone::")])], "`e2e gone::` matches no test"),
        ]:
            with self.subTest(problem), self.assertRaisesRegex(TierError, problem):
                changed.check_areas(areas, TESTS, EXTENDED)


if __name__ == "__main__":
    unittest.main()
