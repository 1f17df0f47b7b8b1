"""Runs the commands against every state of a tenant. Each has to do its whole job, or to fail and change nothing.

The verdict comes from the records and keys in the clusters, and from what a proxy serves. The walk also fails if
walk_commands.py does not know a command, or if a message advises a command line that cannot be parsed. Needs openssl."""
import argparse
import collections
import concurrent.futures
import contextlib
import fnmatch
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from harness.fixtures.gateway import decoded, prefix
from harness.fixtures.members import clean_up_at_sigterm, default_daymark
from harness.fixtures.tls import EC, Certificates
from harness.models.command_tree import commands, rejected_advice, rejected_in_source
from harness.models.tenant_site import FleetSite
from harness.models.walk_commands import CELL, CURRENT, EXEMPT, OLD, POD, ROWS, SECRET, Row

# These are the states of a split tenant. `restored` is from the backups, and `joined` from a file.
SPLIT_STATES = ("split", "suspended", "restored", "joined", "member-down")
STATES = ("plain", "moving", "moved", *SPLIT_STATES)
CLUSTERS = ("c1", "c2", "outside")
COMMAND_SECONDS_MAX = 120
# An endless command may wait for a tenant that does not serve it. After this time, it must have all keys or none.
ENDLESS_SECONDS = 8


class Piece(NamedTuple):
    """A whole tenant, a home or a part that serves."""
    cluster: str
    id: str
    access: dict[str, Any]
    keys: dict[str, str]


def keys_of(pieces: list[Piece]) -> dict[str, str]:
    keys = {key: value for piece in pieces for key, value in piece.keys.items()}
    assert len(keys) == sum(len(piece.keys) for piece in pieces), f"two stores serve one key: {pieces}"
    return keys


class Walk:
    """One fleet, with one tenant in one state. The tenant is made anew after each command that may have changed it."""

    def __init__(self, program: str, state: str, cleanup: contextlib.ExitStack) -> None:
        self.state = state
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="tenant-walk-"))
        self.site = FleetSite(program, Certificates(self.directory, EC), cleanup, 3 if state == "member-down" else 1, ["outside"])
        self.values = {"proxy": self.site.proxy.client_url(), "outside": self.site.clusters["outside"].endpoints}
        self.trials = 0
        self.is_fresh = False
        if state == "member-down":
            self.site.clusters["c1"].members[0].stop()

    def run(self, line: str, stdin: str = "", is_over: Callable[[str], bool] = lambda _: False) -> tuple[int | None, str]:
        """Returns the exit code, or None if the command was killed because `is_over` accepted its output, and that output."""
        words = line.format(**self.values).split()
        if "--endpoints" not in words:
            words += ["--endpoints", self.site.directory.endpoints]
        deadline = time.monotonic() + COMMAND_SECONDS_MAX
        with tempfile.TemporaryFile(dir=self.directory) as log, subprocess.Popen(
                [self.site.program, *words, *self.site.directory.connection], stdin=subprocess.PIPE, stdout=log, stderr=log,
                env={"TMPDIR": self.directory}) as process:
            try:
                if stdin and process.stdin:
                    with contextlib.suppress(BrokenPipeError), process.stdin:
                        process.stdin.write(stdin.format(**self.values).encode())
                while True:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(0.2)
                    said = os.pread(log.fileno(), 1 << 20, 0).decode(errors="replace")
                    if process.returncode is not None or is_over(said):
                        return process.returncode, said
                    assert time.monotonic() < deadline, f"`{line}` does not end: {said}"
            finally:
                process.kill()

    def must(self, line: str) -> None:
        code, said = self.run(line)
        assert code == 0, f"`{line}` fails: {said}"

    def records(self) -> Iterator[tuple[str, dict[str, Any]]]:
        for cluster in CLUSTERS:
            yield from ((cluster, it["tenant"]) for it in self.site.gateways[cluster].call("tenant/list", {}).get("tenants", []))

    def pieces(self, which: str) -> list[Piece]:
        found = []
        for cluster, record in self.records():
            layout = record.get("layout", {})
            serves = not record.get("filling") and record.get("fence", {}).get("state") not in ("MOVED", "ARRIVING")
            if serves and layout.get("whole", record["name"]) == self.values[which]:
                departed = tuple(decoded(it["prefix"]) for it in layout.get("departures", []))
                keys = self.site.gateways[cluster].keys("/registry/", record["name"])
                access = {key: record["settings"].get(key) for key in ("client_names", "open", "suspended", "protected")}
                found.append(Piece(cluster, record["id"], access, {key: keys[key] for key in keys if not key.startswith(departed)}))
        return found

    def remove(self, name: str) -> None:
        """Deletes the tenants whose names begin with `name`, and their routes."""
        for cluster, record in self.records():
            if record["name"].startswith(name):
                self.site.gateways[cluster].call("tenant/delete", {"name": record["name"], "id": record["id"]})
        for kind in ("tenants", "clients", "parts"):
            self.site.gateways["directory"].call("kv/deleterange", prefix(f"/daymark/fleet/{kind}/{name}"))

    def back_up(self) -> None:
        self.values["backups"] = tempfile.mkdtemp(dir=self.directory)
        for cell in ("c1", "c2"):
            self.must(f"backup run --once --cell {cell} --to {{backups}}/{cell}")

    def prepare(self) -> None:
        self.remove("tenant")
        name = f"tenant{self.trials}"
        self.values.update(name=name, old=f"{self.directory}/old.db", backups="")
        self.must("tenant create {name} --fleet --cell c1 --open --client-name {name}")
        writer = self.site.client
        writer.call("lease/grant", {"ID": 1, "TTL": 3600}, name)
        for key, value in OLD.items():
            writer.put(key, value, name)
        self.must("tenant save {name} {old} --fleet")
        if self.state in SPLIT_STATES:
            self.must("fleet split {name} pods --to c2")
        if self.state == "restored":
            self.back_up()
            self.must("backup restore --fleet --from {backups}/{{cell}} --tenant {name} --into-tenant {name} --replace")
            self.values["backups"] = ""
        elif self.state == "joined":
            self.must("tenant restore {name} {old} --fleet --replace")
        elif self.state == "moved":
            self.must("tenant move {name} --cell c1 --to {outside} --switch")
            writer = self.site.gateways["outside"]
        elif self.state == "moving":
            # A move within a fleet does not wait before its cutover. This leaves the same: a copy, and the intent.
            copy = f"tenant move {{name}} --cell c1 --to {self.site.clusters['c2'].endpoints}"
            code, said = self.run(copy, is_over=lambda said: "type switch" in said)
            assert code is None, said
            [(key, value)] = self.site.gateways["directory"].keys(f"/daymark/fleet/tenants/{name}").items()
            route = json.loads(value)
            route["home"]["next"] = "c2"
            self.site.gateways["directory"].put(key, json.dumps(route))
        self.values["revision"] = str(min(writer.put(key, value, name) for key, value in CURRENT.items()))
        if self.state == "suspended":
            self.must("tenant suspend {name} --fleet")

    def execute(self, row: Row, line: str) -> tuple[bool, str]:
        """Returns whether the command claims success, and its output."""
        def delivered(said: str) -> int:
            return len(keys_of(self.pieces("copy"))) if row.copies else sum(text in said for text in row.prints)

        def restore_for_migration(_: str) -> bool:
            if row.line.startswith("migrate") and os.path.exists(self.values["out"]) and not self.pieces("copy"):
                self.must("tenant restore {copy} {out} --endpoints {outside}")
            return False

        if row.is_endless:
            self.must("tenant create {copy} --endpoints {outside}")
            ends = time.monotonic() + (COMMAND_SECONDS_MAX if self.state == "plain" else ENDLESS_SECONDS)
            code, said = self.run(line, is_over=lambda said: delivered(said) == len(CURRENT) or time.monotonic() > ends)
            return code == 0 or delivered(said) > 0, said
        code, said = self.run(line, row.stdin, restore_for_migration)
        assert "Usage:" not in said and "panicked" not in said, said
        return code == 0, said

    def trial(self, row: Row, way: str) -> tuple[bool, str]:
        """Raises AssertionError at a fault."""
        self.trials += 1
        self.values.update(copy=f"copy{self.trials}", out=f"{self.directory}/out{self.trials}")
        self.remove("copy")
        if not self.is_fresh:
            self.prepare()
        self.is_fresh = False
        if row.needs_backups and not self.values["backups"]:
            self.back_up()
        if row.needs_backups and row.keys:
            # A suspended tenant takes no writes, and without one a restore that does nothing would pass.
            if self.state == "suspended":
                self.must("tenant resume {name} --fleet")
            for piece in self.pieces("name"):
                [name] = (it["name"] for cluster, it in self.records() if (cluster, it["id"]) == piece[:2])
                self.site.gateways[piece.cluster].put(next(iter(piece.keys)), "after the backup", name)
            if self.state == "suspended":
                self.must("tenant suspend {name} --fleet")
        records = list(self.records())
        before = self.pieces("name")
        has_succeeded, said = self.execute(row, f"{row.line} {way}")
        if row.line.startswith("fleet drain"):
            self.must("fleet undrain c1")
        after = self.pieces("name")
        faults = list(rejected_advice(self.site.program, said))
        assert not faults, faults
        if not has_succeeded or (row.manages and self.state == "moved"):
            assert after == before, f"{before} has become {after}: {said}"
            assert not keys_of(self.pieces("copy")), f"it has left a copy: {said}"
        else:
            self.check_success(row, before, after, said)
        # Proxies learn of a change in a cell only through `fleet add-cell`.
        is_routed = CELL not in way and after and all(piece.cluster != "outside" and not piece.access["suspended"] for piece in after)
        for key in (POD, SECRET) if is_routed else ():
            assert self.site.client.keys(key, self.values["name"]).get(key) == keys_of(after).get(key), f"the proxy has another {key}"
        is_untouched = keys_of(after) == CURRENT and [it for it in self.records() if it[1]["name"] != self.values["copy"]] == records
        self.is_fresh = is_untouched and not (has_succeeded and row.needs_one_store)
        return has_succeeded, said

    def check_success(self, row: Row, before: list[Piece], after: list[Piece], said: str) -> None:
        assert all(text in said for text in row.prints), f"its output is incomplete: {said}"
        assert not row.needs_one_store or (len(after) == 1 and self.state != "moved"), "it has reached only one of the stores"
        assert bool(after) != row.deletes, f"the tenant is {after}"
        assert row.deletes or keys_of(after) == (CURRENT if row.keys is None else row.keys), f"the keys are {keys_of(after)}: {said}"
        for piece in after:
            assert piece.access == {**before[0].access, **row.access}, f"the access is wrong in {piece}"
            assert piece.cluster != row.leaves and (POD not in piece.keys or row.pods_in in ("", piece.cluster)), f"{piece} has stayed"
        if row.then:
            self.must(row.then)
        assert not row.copies or keys_of(self.pieces("copy")) == CURRENT, f"the copy is {self.pieces('copy')}: {said}"


def walk(options: argparse.Namespace, state: str) -> int:
    """Returns the number of faults."""
    counts = collections.Counter[str]()
    with contextlib.ExitStack() as cleanup:
        walker = Walk(options.program, state, cleanup)
        for row in (row for row in ROWS if row.line.startswith(tuple(options.only or [""]))):
            done = counts["done"]
            for way in row.ways:
                try:
                    has_succeeded, said = walker.trial(row, way)
                    outcome = "done" if has_succeeded else "refused"
                except AssertionError as fault:
                    outcome, said = "FAULT", str(fault)
                counts[outcome] += 1
                if outcome == "FAULT" or options.verbose:
                    print(f"{outcome}: {state}: {row.line} {way}: {' '.join(said.split())}", flush=True)
            # Otherwise a program that refuses everything would pass.
            if state == "plain" and counts["done"] == done and not row.is_for_other_states:
                print(f"FAULT: {state}: {row.line} never succeeds", flush=True)
                counts["FAULT"] += 1
    print(f"{state}: {counts['done']} done, {counts['refused']} refused, {counts['FAULT']} faults", flush=True)
    return counts["FAULT"]


def unknown_commands(program: str) -> Iterator[str]:
    exempt = [pattern for names in EXEMPT.values() for pattern in names.split(", ")]
    for command in commands(program):
        name = command.removeprefix("etcdctl ").removeprefix("etcdutl ")
        if not any(f"{row.line} ".startswith(f"{name} ") for row in ROWS) and not any(fnmatch.fnmatch(name, it) for it in exempt):
            yield f"walk_commands.py does not know `daymark {command}`"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", default=default_daymark())
    parser.add_argument("--states", nargs="*", choices=STATES, default=STATES, help="with none, only the tree and the advice are checked")
    parser.add_argument("--slice", type=int, help="walk only the state with this number, modulo their count")
    parser.add_argument("--only", nargs="+", metavar="COMMAND", help="walk only the lines that begin like this")
    parser.add_argument("--jobs", type=int, default=4)
    parser.add_argument("--verbose", action="store_true")
    options = parser.parse_args()
    clean_up_at_sigterm()
    faults = [] if options.only else [*unknown_commands(options.program), *rejected_in_source(options.program)]
    for fault in faults:
        print(f"FAULT: {fault}", flush=True)
    states = options.states if options.slice is None else [STATES[options.slice % len(STATES)]]
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as threads:
        return int(len(faults) + sum(threads.map(lambda state: walk(options, state), states)) > 0)


if __name__ == "__main__":
    sys.exit(main())
