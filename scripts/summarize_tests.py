"""Summarizes a run of scripts/test.sh: the slowest tests, notes, skips, the output of failures, and last their panics.

Reads lint.log and PROFILE/junit.xml from the given directory. A test or lint step reports by printing a line
that starts with "SKIPPED: " or "NOTE: ". Exits with 1 if no test ran.
"""

import re
import sys
from collections import defaultdict
from itertools import takewhile
from pathlib import Path
from xml.etree import ElementTree

FAILURE_TAGS = ("failure", "error")
SLOWEST_SHOWN = 10
# CI keeps only the end of the log, so the excerpts of all failed tests together are bounded.
EXCERPTS_MAX = 5
PANIC_LINES = 12
LAST_LINES = 20
LINE_CHARS = 300
# CI shows about 25 lines of a failed run. The panics of the first failed tests share these, with their names.
CLOSING_LINES = 20
# What follows a panic's message: the runtime's notes, another panic, or the logs of nodes and services.
MESSAGE_END = re.compile(r"note: run with |stack backtrace:|---- |thread .* panicked at ")


def notices(marker: str, outputs: dict[str, str]) -> list[str]:
    """Returns each distinct notice, followed by the tests that printed it."""
    sources: dict[str, set[str]] = defaultdict(set)
    for name, output in outputs.items():
        for notice in re.findall(rf"^{marker}: (.*)", output, re.MULTILINE):
            sources[notice].add(name)
    return ["\n      ".join([notice, *sorted(names)]) for notice, names in sorted(sources.items())]


def output_lines(case: ElementTree.Element) -> list[str]:
    output = "\n".join(case.findtext(stream, "") for stream in ("system-out", "system-err"))
    return [line[:LINE_CHARS] for line in output.splitlines() if line.strip()]


def panic_message(case: ElementTree.Element, lines_max: int) -> list[str]:
    """Returns the place and message of a failed test's first panic or, without one, how the test ended."""
    lines = output_lines(case)
    for number, line in enumerate(lines):
        if " panicked at " in line:
            message = takewhile(lambda text: not MESSAGE_END.match(text), lines[number + 1 :])
            return ["panicked at " + line.partition(" panicked at ")[2], *message][:lines_max]
    endings = [child.get("type", child.tag) for child in case if child.tag in FAILURE_TAGS]
    return [f"no panic: {endings[0]}", *lines[1 - lines_max :]]


def closing(failed: dict[str, ElementTree.Element]) -> list[str]:
    """Returns at most CLOSING_LINES lines: the first failed tests, each with its panic."""
    shown = list(failed.items())[:EXCERPTS_MAX]
    lines = []
    for name, case in shown:
        lines += [name, *(f"    {line}" for line in panic_message(case, CLOSING_LINES // len(shown) - 1))]
    return lines


def excerpt(case: ElementTree.Element) -> list[str]:
    """Returns a failed test's first panic and its last lines. The logs of its nodes may lie between the two."""
    lines = output_lines(case)
    last = max(len(lines) - LAST_LINES, 0)
    panic = next((number for number, line in enumerate(lines) if " panicked at " in line), last)
    if panic + PANIC_LINES < last:
        return [*lines[panic : panic + PANIC_LINES], "...", *lines[last:]]
    return lines[min(panic, last) :]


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
    failed = [name for name, case in tests.items() if any(child.tag in FAILURE_TAGS for child in case)]

    section("Slowest", [f"{seconds:6.1f} s  {name}" for seconds, name in durations[:SLOWEST_SHOWN]])
    section("Notes", notices("NOTE", outputs))
    section("Skipped", notices("SKIPPED", outputs) or ["nothing"])
    for name in failed[:EXCERPTS_MAX]:
        section(f"Output of {name}", excerpt(tests[name]))
    section("Failed", failed)
    print(f"\n{len(tests)} tests, {len(failed)} failed.", *closing({name: tests[name] for name in failed}), sep="\n  ")
    return 0 if tests else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
