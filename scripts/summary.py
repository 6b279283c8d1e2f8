"""Prints the summary of scripts/test.sh: skips with their reasons, failures, the slowest test binaries, stages and totals.

libtest has no way to skip a test at run time. A test that lacks a prerequisite prints `skipped: tier NAME: REASON` and
returns, and libtest reports it as passed. This script finds those lines in the output of `cargo test -- --show-output` and
counts the test as skipped instead. The exit code is 1 if REQUIRE_TIERS names the tier of a skip.

Usage: summary.py STAGES LANES
  STAGES  file with one line per stage: name, result, seconds and skip reason, separated by tabs
  LANES   directory with the output of `cargo test`, one file per lane
"""

import os
import re
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

BINARY = re.compile(r"\s+(?:Running (?:unittests )?\S+ \(.*?([^/]+)-[0-9a-f]+\)|(Doc-tests \S+))")
OUTPUT = re.compile(r"---- (.+) stdout ----")
IGNORED = re.compile(r"test (.+) \.\.\. ignored(?:, (.*))?")
RESULT = re.compile(r"test result: \w+\. (\d+) passed; (\d+) failed;.* finished in ([\d.]+)s")


@dataclass
class Results:
    """Totals over all lanes. A test that skipped only a part of its work counts as skipped."""

    passed: int = 0
    failed: int = 0
    failures: list[str] = field(default_factory=list)
    skips: dict[str, list[str]] = field(default_factory=dict)
    seconds: Counter[str] = field(default_factory=Counter)

    def read(self, log: str) -> None:
        """Adds the output of one `cargo test` command."""
        binary = test = section = ""
        skipped: dict[str, list[str]] = {}
        for line in log.splitlines():
            if match := BINARY.fullmatch(line):
                binary, section, skipped = match[1] or match[2], "", {}
            elif line in ("successes:", "failures:"):
                section, test = line, ""
            elif match := OUTPUT.fullmatch(line):
                test = f"{binary}::{match[1]}"
                if section == "failures:":
                    self.failures.append(test)
            elif match := IGNORED.fullmatch(line):
                self.skips[f"{binary}::{match[1]}"] = [f"tier ignored: {match[2] or 'no reason given'}"]
            elif section == "successes:" and line.startswith("skipped: "):
                skipped.setdefault(test, []).append(line.removeprefix("skipped: "))
            elif match := RESULT.fullmatch(line):
                self.passed += int(match[1]) - len(skipped)
                self.failed += int(match[2])
                self.seconds[binary] += round(float(match[3]))
                self.skips.update(skipped)
                section, skipped = "", {}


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
        "slowest test binaries": [f"{seconds:5}s  {name}" for name, seconds in results.seconds.most_common(8)],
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
    failed, skipped = results.failed + missing_tests, len(results.skips) - missing_tests
    lines.append(f"tests: {results.passed} passed, {failed} failed, {skipped} skipped")
    return lines, not missing


def main() -> int:
    stages = [line.split("\t") for line in Path(sys.argv[1]).read_text().splitlines()]
    results = Results()
    for log in sorted(Path(sys.argv[2]).iterdir()):
        results.read(log.read_text(errors="replace"))
    lines, complete = summarize(stages, results, os.environ.get("REQUIRE_TIERS", "").split(","))
    print("", *lines, sep="\n")
    return 0 if complete else 1


if __name__ == "__main__":
    sys.exit(main())
