"""Runs the loads from which the compiler learns what a member mostly does: train.py PROGRAM DIRECTORY. Started by
scripts/release --train. PROGRAM counts its branches, and each member leaves its counts in DIRECTORY."""
import argparse
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import tempfile

from harness.bench import compare
from harness.fixtures import apiserver
from harness.fixtures.members import Results, clean_up_at_sigterm

LOADS = ("kubernetes", "pods", "updates", "three-members-updates", "one-client", "puts", "official-puts", "three-members", "lists", "keepalives",
         "events", "resume", "client-crate", "api-server")
# Each load gets a few seconds, so that none of them outweighs the others.
SIZE = compare.Size(puts=40_000, reads=40_000, one_client_puts=4000, three_members_puts=30_000, update_seconds=3,
                    listed_keys=40_000, keepalives=20_000, watchers=20_000, missed_puts=40_000, stored_nodes=300, has_floors=False)


def main() -> None:
    program, directory = sys.argv[1:]
    clean_up_at_sigterm()
    for tools in ("measuring", "client-crate", "api-server"):
        subprocess.run([compare.INSTALL, tools], check=True)
    # The same program makes the loads. Those counts are not wanted.
    os.environ["LLVM_PROFILE_FILE"] = os.devnull
    with tempfile.TemporaryDirectory(prefix="daymark-train-") as root:
        member = pathlib.Path(root, "member")
        counts = shlex.quote(f"{directory}/%p.profraw")
        member.write_text(f'#!/bin/sh\nLLVM_PROFILE_FILE={counts} exec {shlex.quote(program)} "$@"\n')
        member.chmod(0o755)
        options = argparse.Namespace(daymark=program, benchmark=compare.BENCHMARK, kube_apiserver=apiserver.KUBE_APISERVER)
        side = compare.Side("daymark", str(member), options, SIZE, Results(), root)
        # A member that is killed leaves no counts.
        side.ending = signal.SIGTERM
        for load in LOADS:
            compare.LOADS[load](side)


if __name__ == "__main__":
    main()
