#!/usr/bin/env python3
"""Tests of what the benches conclude from their measurements."""

import unittest

import goals
import regress
import stalls


class Goals(unittest.TestCase):
    def setUp(self):
        """A run that just meets every goal."""
        quiet = {"errors": 0, "stolen": 0}
        self.rows = {name: {"per_second": rate, **quiet} for name, rate in {**goals.RATES, "get one, os": 1}.items()}
        self.half = self.rows["put quorum, os"]["at_half_rate"] = {"p99_of_p50": 4, **quiet}
        self.ratios = {name: least for name, (_, least) in goals.RATIOS.items()}

    def missed(self):
        return {goal["name"]: goal["remark"] for goal in goals.judge(self.rows, self.ratios) if not goal["met"]}

    def test_a_goal_is_missed_just_beyond_its_figure(self):
        self.assertEqual(self.missed(), {})
        self.rows["get quorum, os"]["per_second"] -= 1
        self.ratios["put_quorum_of_budget"] -= 0.001
        self.half["p99_of_p50"] += 0.01
        self.assertEqual(list(self.missed()), ["get quorum, os", "put_quorum_of_budget", "p99 / p50 of put quorum, os"])

    def test_failed_operations_meet_no_goal(self):
        self.half["errors"] = 7
        self.assertEqual(self.missed(), {"p99 / p50 of put quorum, os": "7 operations failed"})

    def test_stolen_time_is_named_and_excuses_nothing(self):
        self.half.update(p99_of_p50=8, stolen=0.032)
        self.assertEqual(list(self.missed().values()), ["the host took 3.2% of the processors' time"])


class Machine(unittest.TestCase):
    def test_stolen_time_is_that_of_the_processors_in_use(self):
        stat = "cpu  30 0 30 30 0 0 0 12 9 0\ncpu0 10 0 10 10 0 0 0 5 9 0\ncpu1 20 0 20 20 0 0 0 7 0 0\nctxt 1\n"
        self.assertEqual(regress.stolen_ticks(stat, {1}), 7)
        self.assertEqual(regress.stolen_ticks(stat, {0, 1}), 12)

    def test_stalls_of_a_quota_end_in_step_also_across_the_end_of_a_period(self):
        self.assertEqual(stalls.in_step([7.0998, 7.2001, 7.5, 7.53]), 3)
        self.assertEqual(stalls.in_step([7.01, 7.13, 7.27]), 1)
        self.assertEqual(stalls.in_step([]), 0)


if __name__ == "__main__":
    unittest.main()
