"""Tests of the schedule and of the wrapper, whose path scripts/test passes in OPTIMUS_TEST_WRAPPER."""

import os
import re
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

import schedule
import slowest
from schedule import Machine

LINES = ["a::e2e waits 60.0 9.0 0", "a::e2e computes 10.0 10.0 0", "a::e2e sleeps 9.0 0.0 0", "core brief 0.1 0.1 2"]
RUNS = schedule.parse_runs("".join(f"{line} passed\n" for line in LINES))
TABLE = schedule.parse_table(schedule.format_table(schedule.updated(schedule.Table(50, {}), 50, RUNS)))


def slots(machine: Machine) -> dict[str, int]:
    config = schedule.nextest_config(TABLE, machine)
    return {test: int(count) for test, count in re.findall(r"test\(=(\w+)\)'\nthreads-required = (\d+)", config)}


class ScheduleTests(unittest.TestCase):
    def test_slots_follow_the_load_of_each_slow_test(self) -> None:
        self.assertEqual(slots(Machine(5, 50)), {"waits": 15, "computes": 100, "sleeps": 12})

    def test_slower_machine_charges_more_and_faster_one_no_less(self) -> None:
        self.assertEqual(slots(Machine(5, 50 / 3)), {"waits": 35, "computes": 100, "sleeps": 12})
        self.assertEqual(slots(Machine(5, 500)), slots(Machine(5, 50)))

    def test_number_of_tests_at_once_is_bounded_on_any_machine(self) -> None:
        for machine in [Machine(0, 1), Machine(1, 10), Machine(2, 50), Machine(128, 50)]:
            for count in slots(machine).values():
                self.assertIn(schedule.total_slots(machine) // count, range(schedule.AT_ONCE_MIN, schedule.AT_ONCE_MAX + 1))

    def test_record_converts_the_times_of_passed_tests_and_keeps_the_others(self) -> None:
        runs = schedule.parse_runs("a::e2e waits 70.0 20.0 0 passed\na::e2e computes 1.0 1.0 0 failed\n")
        self.assertEqual(schedule.updated(TABLE, 25, runs).times, TABLE.times | {("e2e", "waits"): (60.0, 10.0)})

    def test_report_ranks_tests_and_names_those_with_leftovers(self) -> None:
        sections = "\n".join(slowest.report(RUNS)).split("\n\n")
        self.assertEqual([section.splitlines()[1].split()[-1] for section in sections], ["waits", "computes", "brief"])


class WrapperTests(unittest.TestCase):
    def start(self, script: str) -> subprocess.Popen[str]:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.times = Path(directory.name, "times")
        env = os.environ | {"OPTIMUS_TEST_TIMES": str(self.times), "NEXTEST_BINARY_ID": "a::e2e", "NEXTEST_TEST_NAME": "name"}
        command = [os.environ["OPTIMUS_TEST_WRAPPER"], "bash", "-c", script]
        return subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True)

    def test_failure_and_crash_are_passed_on(self) -> None:
        for script, code in [("true", 0), ("exit 101", 101), ("kill -KILL $$", 137)]:
            process = self.start(script)
            process.communicate()
            self.assertEqual(process.returncode, code)

    def test_detached_process_is_killed_after_a_timeout_and_its_cpu_time_is_counted(self) -> None:
        # The 14th field is the CPU time in hundredths of a second.
        spin = "until read -ra stat </proc/$$/stat && ((stat[13] >= 10)); do :; done"
        process = self.start(f"setsid bash -c '{spin}; echo $$; exec sleep 60' & wait")
        detached = process.stdout.readline().strip()
        os.killpg(process.pid, signal.SIGTERM)
        self.assertIn(f"killing leftover process {detached}", process.communicate()[1])
        self.assertFalse(Path("/proc", detached).exists())
        (run,) = schedule.parse_runs(self.times.read_text())
        self.assertEqual((process.returncode, run.binary, run.test, run.leftovers), (143, "e2e", "name", 1))
        self.assertGreaterEqual(run.times.cpu, 0.1)
