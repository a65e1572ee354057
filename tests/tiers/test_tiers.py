"""Tests of the checks on tests/extended.txt and on the feature table."""

import subprocess
import unittest

import tiers

TESTS = {"e2e": {"monitoring::fires", "monitoring::fires_twice", "spec::nested::parses"}, "cli": {"monitoring::lists"}}
TABLE_HEAD = f"{tiers.FEATURES_HEADING}\n| Feature | Test |\n|---|---|\n"


def filterset(extended: str, feature: str = "cli monitoring::lists", partial: bool = False) -> str:
    features = tiers.parse_features(f"{TABLE_HEAD}| `optimus alerts` | `{feature}` |\n")
    return tiers.default_filterset(TESTS, tiers.parse_extended(extended), features, partial)


class TierTests(unittest.TestCase):
    def test_entry_is_anchored_and_limited_to_its_binary(self) -> None:
        self.assertEqual(filterset("# Slow.\n\ne2e monitoring::"), "not ((binary(=e2e) & test(/^monitoring::/)))")
        exact = filterset("e2e monitoring::fires", feature="e2e monitoring::fires_twice")
        self.assertEqual(exact, "not ((binary(=e2e) & test(/^monitoring::fires$/)))")

    def test_entry_that_matches_nothing_fails(self) -> None:
        for entry in ["e2e fires", "e2e monitoring::fire", "e2e nested::", "cli monitoring::fires", "gone monitoring::"]:
            with self.subTest(entry), self.assertRaisesRegex(tiers.TierError, f"`{entry}` matches no test"):
                filterset(entry)

    def test_entry_without_a_binary_fails(self) -> None:
        with self.assertRaisesRegex(tiers.TierError, "is not BINARY TEST"):
            filterset("monitoring::")

    def test_partial_listing_checks_only_its_binaries(self) -> None:
        self.assertEqual(filterset("backup databases::", partial=True), "all()")
        with self.assertRaisesRegex(tiers.TierError, "matches no test"):
            filterset("e2e databases::", partial=True)

    def test_feature_needs_an_existing_test_in_the_default_tier(self) -> None:
        with self.assertRaisesRegex(tiers.TierError, "is not a test"):
            filterset("", feature="e2e monitoring::gone")
        with self.assertRaisesRegex(tiers.TierError, "must run in the default tier"):
            filterset("e2e monitoring::", feature="e2e monitoring::fires")

    def test_feature_without_a_test_fails(self) -> None:
        with self.assertRaisesRegex(tiers.TierError, "`Alerts` names no test"):
            tiers.parse_features(f"{TABLE_HEAD}| Logs | `e2e logs::follows` |\n| Alerts | see above |\n")

    def test_guide_without_a_feature_table_fails(self) -> None:
        with self.assertRaisesRegex(tiers.TierError, "no tests are listed"):
            tiers.parse_features("# Testing\n")

    def test_command_fails_without_printing_a_filterset(self) -> None:
        result = subprocess.run([tiers.__file__], input='{"rust-suites": {}}', capture_output=True, text=True)
        self.assertEqual(result.returncode, 1)
        self.assertEqual(result.stdout, "")
        self.assertIn("matches no test", result.stderr)


if __name__ == "__main__":
    unittest.main()
