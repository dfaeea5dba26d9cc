"""Tests how a qualification resumes, judges and contains its steps, with shell commands as steps."""

import multiprocessing
import tempfile
import time
import unittest
from pathlib import Path

from steps import Qualification, Step, try_lock


class QualificationTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def step(self, name, script, **options):
        return Step(name, ["sh", "-c", f"cd {self.directory} && echo {name} >>ran && {script}"], **options)

    def qualification(self, *steps, checksum="a"):
        return Qualification("candidate", {"binary": checksum}, steps, self.directory)

    def test_resumes_with_failed_steps_unless_the_binary_has_changed(self):
        steps = self.step("first", "true"), self.step("second", "test -e repaired")
        qualification = self.qualification(*steps)
        qualification.run(["first", "second"])
        self.assertIn("failed with exit code 1", qualification.write_report().read_text())
        (self.directory / "repaired").touch()
        qualification.run(["first", "second"])
        self.assertEqual((self.directory / "ran").read_text().split(), ["first", "second", "second"])
        self.assertEqual(qualification.verdict(), "Qualified.")
        self.assertEqual(len(self.qualification(*steps, checksum="b").open_steps()), 2)

    def test_skipped_steps_and_tests_fail_the_qualification(self):
        empty = self.step("empty", "echo 0 passed", evidence="30 passed")
        qualification = self.qualification(empty, self.step("omitted", "true"))
        qualification.run(["empty"])
        report = qualification.write_report().read_text()
        for expected in "have not passed: empty, omitted", "skipped some of its tests", "| omitted | not run |":
            self.assertIn(expected, report)

    def test_report_includes_the_plots_of_a_step(self):
        script = "mkdir long && echo '![Memory](memory.svg)' >long/summary.md"
        qualification = self.qualification(self.step("long", script, details="long/summary.md"))
        qualification.run(["long"])
        self.assertIn("![Memory](long/memory.svg)", qualification.write_report().read_text())

    def test_killed_qualification_leaves_no_detached_process_and_no_result(self):
        script = "setsid --fork flock lock sh -c 'touch started; sleep 1000'; sleep 1000"
        qualification = self.qualification(self.step("endless", script))
        process = multiprocessing.get_context("fork").Process(target=qualification.run, args=[["endless"]])
        process.start()
        self.wait_until((self.directory / "started").exists)
        self.assertFalse(self.is_lock_free())
        process.kill()
        process.join()
        self.wait_until(self.is_lock_free)
        self.assertEqual(len(qualification.open_steps()), 1)

    def test_two_processes_run_each_step_once(self):
        slow = self.step("slow", "touch started; until test -e finished; do sleep 0.1; done")
        qualification = self.qualification(slow, self.step("quick", "touch finished"))
        process = multiprocessing.get_context("fork").Process(target=qualification.run, args=[["slow", "quick"]])
        process.start()
        self.wait_until((self.directory / "started").exists)
        qualification.run(["slow", "quick"])
        process.join()
        self.assertEqual((self.directory / "ran").read_text().split(), ["slow", "quick"])
        self.assertEqual(qualification.verdict(), "Qualified.")

    def is_lock_free(self):
        with (self.directory / "lock").open() as lock:
            return try_lock(lock)

    def wait_until(self, condition):
        for _ in range(1800):
            if condition():
                return
            time.sleep(0.1)
        self.fail(f"{condition} stayed false")
