"""What torc aims at with three nodes and the load on two cores, and whether a run of regress.py has got there."""

# Operations a second, at least.
RATES = {"get quorum, os": 30_000, "put quorum, os": 16_000, "put quorum, fsync": 10_000, "put quorum, fsync, 256": 14_000}
# For machines that are too slow for those: the row, and its least part of a limit of the same run.
RATIOS = {
    "get_quorum_of_bare_hyper": ("get quorum, os", 0.35),
    "get_one_of_bare_hyper": ("get one, os", 0.6),
    "put_quorum_of_budget": ("put quorum, os", 0.65),
}
# At half of the greatest rate.
P99_OF_P50_MAX = 4
# A host that takes the processors away for this part of the time holds up enough requests to decide their p99.
STOLEN_NOTABLE = 0.01


def verdict(name, measured, goal, is_reached, row):
    """A figure counts only if no operation failed: refusals are quick."""
    remark = ""
    if row["errors"]:
        remark = f"{row['errors']} operations failed"
    elif not is_reached and row["stolen"] >= STOLEN_NOTABLE:
        remark = f"the host took {row['stolen']:.1%} of the processors' time"
    return {"name": name, "measured": measured, "goal": goal, "met": is_reached and not row["errors"], "remark": remark}


def judge(rows, ratios):
    """One verdict for each goal: rates, then ratios, then latencies."""
    for name, least in RATES.items():
        rate = rows[name]["per_second"]
        yield verdict(name, rate, f">= {least}", rate >= least, rows[name])
    for name, (row, least) in RATIOS.items():
        yield verdict(name, ratios[name], f">= {least}", ratios[name] >= least, rows[row])
    for name, row in rows.items():
        if half := row.get("at_half_rate"):
            times = half["p99_of_p50"]
            yield verdict(f"p99 / p50 of {name}", times, f"<= {P99_OF_P50_MAX}", times <= P99_OF_P50_MAX, half)


def line(goal):
    outcome = "met" if goal["met"] else "MISSED"
    return f"  {goal['name']:34} {goal['measured']:<7} {goal['goal']:9} {outcome:7} {goal['remark']}".rstrip()
