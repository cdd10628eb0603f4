"""Summarizes a run of scripts/test.sh: the slowest tests, failures, notes and skips.

Reads lint.log and PROFILE/junit.xml from the given directory. A test or lint step reports by printing a line
that starts with "SKIPPED: " or "NOTE: ". Exits with 1 if no test ran.
"""

import re
import sys
from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

SLOWEST_SHOWN = 10


def notices(marker: str, outputs: dict[str, str]) -> list[str]:
    """Returns each distinct notice, followed by the tests that printed it."""
    sources: dict[str, set[str]] = defaultdict(set)
    for name, output in outputs.items():
        for notice in re.findall(rf"^{marker}: (.*)", output, re.MULTILINE):
            sources[notice].add(name)
    return ["\n      ".join([notice, *sorted(names)]) for notice, names in sorted(sources.items())]


def section(title: str, lines: list[str]) -> None:
    if lines:
        print(f"\n{title}:", *lines, sep="\n  ")


def main(reports: Path) -> int:
    tests = {
        f"{case.get('classname')} {case.get('name')}": case
        for report in sorted(reports.glob("*/junit.xml"))
        for case in ElementTree.parse(report).iter("testcase")
    }
    outputs = {name: "\n".join(case.itertext()) for name, case in tests.items()}
    lint = reports / "lint.log"
    if lint.exists():
        outputs["lint"] = lint.read_text(errors="replace")
    durations = sorted(((float(case.get("time", "0")), name) for name, case in tests.items()), reverse=True)
    failed = [name for name, case in tests.items() if any(child.tag in ("failure", "error") for child in case)]

    section("Slowest", [f"{seconds:6.1f} s  {name}" for seconds, name in durations[:SLOWEST_SHOWN]])
    section("Notes", notices("NOTE", outputs))
    section("Failed", failed)
    section("Skipped", notices("SKIPPED", outputs) or ["nothing"])
    print(f"\n{len(tests)} tests, {len(failed)} failed.")
    return 0 if tests else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
