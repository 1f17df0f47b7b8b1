"""Sums up a run of test.sh: where the time went, every retry and skip, and what passed.

Usage: python3 -m harness.summary JUNIT_FILE DIRECTORY

The directory has what test.sh has noted. Each of these files may be missing:
  stages.txt    exit code, seconds and name of each stage
  list.json     nextest's list of tests, which marks those with #[ignore]
  output.log    the output of a run that did not capture it
  doctests.log  the output of `cargo test --doc`

Fails if a test or a stage failed, or if no test ran. In CI (CI=true) it also fails for a skip.
"""

import json
import os
import re
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

SLOWEST_SHOWN = 10
# Whoever sees only the end of a long log still learns why it has failed: from the last lines of so many failures.
FAILURES_SHOWN = 3
LAST_LINES_SHOWN = 30
LINE_CHARACTERS_MAX = 240
# Stages whose failure a failed test explains.
STAGES_OF_TESTS = ("tests", "doctests")


@dataclass
class Run:
    """What happened. Each test is counted once: as passed, failed or skipped."""

    passed: int = 0
    skipped: int = 0
    failed: list[str] = field(default_factory=list)
    # What some of the failed tests and stages have printed.
    outputs: dict[str, str] = field(default_factory=dict)
    # Each as "<test>: <why>". A test may report several.
    skips: list[str] = field(default_factory=list)
    retries: list[str] = field(default_factory=list)
    # Seconds and name.
    times: list[tuple[float, str]] = field(default_factory=list)
    stages: list[tuple[int, str]] = field(default_factory=list)

    def read_output(self, output: str) -> list[str]:
        """Notes the skips and retries that tests have reported, and returns these skips."""
        skips = re.findall(r"^skipped: (.*)$", output, re.MULTILINE)
        self.skips += skips
        self.retries += re.findall(r"^retried: (.*)$", output, re.MULTILINE)
        return skips

    def read_junit(self, text: str) -> None:
        for case in ElementTree.fromstring(text).iter("testcase"):
            name = f"{case.get('classname')} {case.get('name')}"
            self.times.append((float(case.get("time", "0")), name))
            output = "\n".join(case.findtext(tag, "") for tag in ("system-out", "system-err"))
            skips = self.read_output(output)
            if case.find("failure") is not None or case.find("error") is not None:
                self.failed.append(name)
                self.outputs[name] = output
            elif skips:
                self.skipped += 1
            else:
                self.passed += 1

    def read_uncaptured(self, output: str) -> None:
        """The report has counted the tests that skip here as passed."""
        tests = {re.split(r": | \(", skip)[0] for skip in self.read_output(output)}
        skipped = min(len(tests), self.passed)
        self.passed -= skipped
        self.skipped += skipped

    def read_list(self, text: str) -> None:
        for suite in json.loads(text)["rust-suites"].values():
            for name, case in suite["testcases"].items():
                if case["ignored"]:
                    self.ignore(name)

    def read_doctests(self, output: str) -> None:
        for name, result in re.findall(r"^test (.*) \.\.\. (ok|FAILED|ignored)", output, re.MULTILINE):
            if result == "ok":
                self.passed += 1
            elif result == "ignored":
                self.ignore(name)
            else:
                self.failed.append(name)

    def read_stages(self, text: str) -> None:
        """A stage can fail without a failed test: for example, its runner may be killed."""
        has_failed_tests = bool(self.failed)
        for status, seconds, name in (line.split(" ", 2) for line in text.splitlines()):
            self.stages.append((int(seconds), name))
            if status != "0" and not (name in STAGES_OF_TESTS and has_failed_tests):
                self.failed.append(f"{name} (exit code {status})")

    def modules(self) -> list[tuple[float, str]]:
        """The seconds of all tests of each top module of a test program."""
        sums: Counter[str] = Counter()
        for seconds, name in self.times:
            program, test = name.split(" ", 1)
            sums[f"{program} {test.split('::')[0]}::" if "::" in test else program] += round(seconds * 1000)
        return [(milliseconds / 1000, name) for name, milliseconds in sums.items()]

    def ignore(self, name: str) -> None:
        self.skipped += 1
        self.skips.append(f"{name}: it is marked as ignored")


def show(title: str, lines: list[str], mark: str = "") -> None:
    if lines:
        print(f"\n{mark}{title}:")
        print("\n".join(f"{mark}  {line}" for line in lines))


def main(junit: Path, notes: Path) -> int:
    run = Run()
    for path, read in [
        (junit, run.read_junit),
        (notes / "output.log", run.read_uncaptured),
        (notes / "list.json", run.read_list),
        (notes / "doctests.log", run.read_doctests),
        (notes / "stages.txt", run.read_stages),
    ]:
        if path.exists():
            read(path.read_text(encoding="utf-8", errors="replace"))
    if not run.times and not run.failed:
        run.failed.append("no test ran; those that you mean may belong to ./test.sh --system or ./test.sh --long")
    skips = sorted(set(run.skips))
    is_ci = os.environ.get("CI") == "true"

    show("Stages", [f"{seconds / 60:6.1f} min  {name}" for seconds, name in run.stages])
    for title, times in [("The slowest modules, all their tests added up", run.modules()), ("The slowest tests", run.times)]:
        show(title, [f"{seconds:6.1f} s  {name}" for seconds, name in sorted(times, reverse=True)[:SLOWEST_SHOWN]])
    show("Checks of time that were tried again", run.retries)
    for name, output in list(run.outputs.items())[:FAILURES_SHOWN]:
        lines = [line[:LINE_CHARACTERS_MAX] for line in output.splitlines() if line.strip()]
        show(f"The last lines of {name}", lines[-LAST_LINES_SHOWN:])
    show(f"SKIPPED. This {'fails' if is_ci else 'would fail'} CI", skips, "!!! ")
    show("FAILED", run.failed, "!!! ")
    print(f"\n{run.passed} passed, {len(run.failed)} failed, {run.skipped} skipped")
    return 1 if run.failed or (is_ci and skips) else 0


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
