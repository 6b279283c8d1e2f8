"""Prints the summary of a test or lint run: the slowest tests, skips with their reasons, failures, stages and totals.

Rust has no way to skip a test at run time. A test that lacks a prerequisite prints `skipped: tier NAME: REASON` and
returns, and nextest reports it as passed. This script finds those lines in nextest's report and counts the test as
skipped instead. The exit code is 1 if REQUIRE_TIERS names the tier of a skip.

Usage: summary.py STAGES [REPORT...]
  STAGES  file with one line per stage: name, result, seconds and skip reason, separated by tabs
  REPORT  nextest's JUnit report, with the output of every test
"""

import os
import re
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

# On one core, libtest prints the name of the test on the same line.
SKIP = re.compile(r"^(?:test \S+ \.\.\. )?skipped: (.*)", re.MULTILINE)


@dataclass
class Results:
    """The outcomes of the tests. A test that skipped only a part of its work counts as skipped."""

    passed: int = 0
    failures: list[str] = field(default_factory=list)
    skips: dict[str, list[str]] = field(default_factory=dict)
    seconds: Counter[str] = field(default_factory=Counter)

    def read(self, report: str) -> None:
        """Adds the tests of a JUnit report."""
        for case in ElementTree.fromstring(report).iter("testcase"):
            test = f"{case.attrib['classname']} {case.attrib['name']}"
            self.seconds[test] = round(float(case.attrib["time"]))
            if case.find("failure") is not None or case.find("error") is not None:
                self.failures.append(test)
            elif reasons := SKIP.findall(case.findtext("system-out", "")):
                self.skips[test] = reasons
            else:
                self.passed += 1


def is_required(reason: str, required: list[str]) -> bool:
    """Whether a skip with this reason is a failure."""
    return "all" in required or any(reason.startswith(f"tier {tier}:") for tier in required)


def summarize(stages: list[list[str]], results: Results, required: list[str]) -> tuple[list[str], bool]:
    """Returns the lines of the summary, and whether every required tier ran."""
    skipped_stages = {f"stage {name}": [reason] for name, result, _, reason in stages if result == "skipped"}
    skips = results.skips | skipped_stages
    missing = {name for name, reasons in skips.items() if any(is_required(reason, required) for reason in reasons)}
    missing_tests = len(missing & results.skips.keys())

    sections = {
        "slowest tests": [f"{seconds:5}s  {name}" for name, seconds in results.seconds.most_common(8)],
        "skipped": [f"{name}: {reason}" for name in sorted(skips) for reason in dict.fromkeys(skips[name])],
        "failed": results.failures + [f"{name}: skipped, but required by REQUIRE_TIERS" for name in sorted(missing)],
        "stages": [f"{seconds:>5}s  {result:8}{name}" for name, result, seconds, _ in stages],
    }
    lines = []
    for title, entries in sections.items():
        if entries:
            lines += [f"{title}:", *(f"  {entry}" for entry in entries)]
    count = Counter("FAILED" if f"stage {name}" in missing else result for name, result, _, _ in stages)
    lines.append(f"stages: {count['ok']} ok, {count['FAILED']} failed, {count['skipped']} skipped")
    if results.seconds:
        failed, skipped = len(results.failures) + missing_tests, len(results.skips) - missing_tests
        lines.append(f"tests: {results.passed} passed, {failed} failed, {skipped} skipped")
    return lines, not missing


def main() -> int:
    stages = [line.split("\t") for line in Path(sys.argv[1]).read_text().splitlines()]
    results = Results()
    # A run that has failed to build has no report.
    for report in filter(Path.exists, map(Path, sys.argv[2:])):
        results.read(report.read_text(encoding="utf-8"))
    lines, complete = summarize(stages, results, os.environ.get("REQUIRE_TIERS", "").split(","))
    print("", *lines, sep="\n")
    return 0 if complete else 1


if __name__ == "__main__":
    sys.exit(main())
