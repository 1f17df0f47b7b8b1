"""Reads and writes record.toml, which has the last run of each long suite in each size, and decides what is due."""

import fcntl
import json
import os
import tomllib
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Literal

from harness import ROOT
from harness.fixtures.checkout import ask_git

RECORD = "tests/long/record.toml"
HEADER = "# Written by ./test.sh --long: the last run of each suite in each size. See docs/development/long-suites.md.\n"
DUE_COMMITS = 60
DUE_DAYS = 30

Size = Literal["slice", "full"]


@dataclass(frozen=True, kw_only=True)
class Run:
    outcome: Literal["passed", "failed"]
    # When it ended, in UTC and in a form that sorts by time.
    date: str
    # None in a source archive.
    commit: str | None = None
    minutes: float
    seed: int | None = None
    cursor: int | None = None
    note: str | None = None

    def commits_since(self) -> int:
        count = self.commit and ask_git("rev-list", "--count", f"{self.commit}..HEAD")
        # A shallow clone or a rewritten history may lack the commit.
        return int(count or ask_git("rev-list", "--count", f"--since={self.date}", "HEAD") or 0)


Runs = dict[Size, Run]


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def failed_sizes(runs: Runs) -> list[Size]:
    return [size for size, run in runs.items() if run.outcome == "failed"]


def latest(runs: Runs) -> Run | None:
    return max(runs.values(), key=lambda run: run.date, default=None)


def why_due(runs: Runs) -> str:
    """Empty if the suite is not due."""
    if failed_sizes(runs):
        return "failed"
    if not (last := latest(runs)):
        return "never run"
    if (commits := last.commits_since()) >= DUE_COMMITS:
        return f"{commits} commits old"
    days = (datetime.now(UTC) - datetime.fromisoformat(last.date)).days
    return f"{days} days old" if days >= DUE_DAYS else ""


def read_record() -> dict[str, Runs]:
    path = ROOT / RECORD
    try:
        table = tomllib.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        return {name: {size: Run(**fields) for size, fields in runs.items()} for name, runs in table.items()}
    except (tomllib.TOMLDecodeError, TypeError) as error:
        raise SystemExit(f"error: {RECORD}: {error}") from error


def line_of(name: str, size: Size, run: Run) -> str:
    fields = ", ".join(f"{key} = {json.dumps(value)}" for key, value in asdict(run).items() if value is not None)
    return f"{name}.{size} = {{ {fields} }}\n"


def write_run(name: str, size: Size, run: Run) -> None:
    path = ROOT / RECORD
    # Runs with different target directories may end at the same time.
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        record = read_record()
        record.setdefault(name, {})[size] = run
        lines = sorted(line_of(suite, *each) for suite, runs in record.items() for each in runs.items())
        draft = path.with_name(f"{path.name}~")
        draft.write_text(HEADER + "".join(lines), encoding="utf-8")
        draft.replace(path)
    finally:
        os.close(directory)
