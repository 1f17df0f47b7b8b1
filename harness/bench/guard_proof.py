"""Proves that guard.py notices one needless copy of each value, and one more hand-over between threads.

    python3 -m harness.bench.guard_proof

It builds a copy of the source that has both faults. A variable of the environment switches one of them on, so one build
is enough. The guard must pass with neither, and fail with each. Build the program first: the copy starts with the
compiled libraries of that build. The checkout and its target directory are not changed.
"""
import argparse
import os
import pathlib
import subprocess
import sys
import tempfile
from typing import NamedTuple

from harness.fixtures.checkout import CheckoutCopy
from harness.fixtures.members import clean_up_at_sigterm

SWITCH = "DAYMARK_GUARD_FAULT"


class Fault(NamedTuple):
    # Text that occurs once in the Rust files of `storage/src`.
    place: str
    # What is put in its place. `IS_ON` says whether this fault is switched on.
    code: str
    # What the guard must complain about, as pairs of a count and a load.
    noticed: list[tuple[str, str]]


FAULTS = {
    "copy": Fault(
        "self.put_bytes += (key.len() + value.len()) as u64;",
        """let value = if *IS_ON { Bytes::copy_from_slice(&value) } else { value };
        self.put_bytes += (key.len() + value.len()) as u64;""",
        [("copying", "large-put")]),
    # The log's thread reports a finished write through another thread.
    "hand-over": Fault(
        "op.complete(Ok(()));",
        """static DETOUR: std::sync::LazyLock<std::sync::mpsc::Sender<Op>> = std::sync::LazyLock::new(|| {
            let (sender, receiver) = std::sync::mpsc::channel::<Op>();
            std::thread::spawn(move || receiver.into_iter().for_each(|op| op.complete(Ok(()))));
            sender
        });
        if *IS_ON { assert!(DETOUR.send(op).is_ok()) } else { op.complete(Ok(())) }""",
        [("wake_ups", "update"), ("wake_ups", "update-of-three")]),
}


def add_fault(source: pathlib.Path, name: str, fault: Fault) -> None:
    searched = (source / "storage/src").rglob("*.rs")
    files = [file for file in searched for _ in range(file.read_text().count(fault.place))]
    if len(files) != 1:
        sys.exit(f"`{fault.place}` occurs {len(files)} times in storage/src: choose another place for the {name}")
    switch = f"""static IS_ON: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var("{SWITCH}").is_ok_and(|fault| fault == "{name}"));"""
    files[0].write_text(files[0].read_text().replace(fault.place, f"{switch}\n{fault.code}"))


def guard(program: pathlib.Path, fault: str, loads: list[str]) -> tuple[int, str]:
    """Runs the guard with one fault. Returns its exit status and its complaint."""
    print(f"fault: {fault}", flush=True)
    command = [sys.executable, "-B", "-m", "harness.bench.guard", "--daymark", str(program), *loads]
    done = subprocess.run(command, env={**os.environ, SWITCH: fault}, stderr=subprocess.PIPE, text=True, check=False)
    print(done.stderr, end="", flush=True)
    return done.returncode, done.stderr


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="daymark-guard-proof-") as work:
        copy = CheckoutCopy(pathlib.Path(work))
        for name, fault in FAULTS.items():
            add_fault(copy.checkout, name, fault)
        subprocess.run(["./run.sh", "--version"], cwd=copy.checkout, env=copy.environment, check=True)
        program = copy.target / "release/daymark"
        if guard(program, "none", [load for fault in FAULTS.values() for _, load in fault.noticed])[0] != 0:
            sys.exit("The guard fails without a fault, so its failures prove nothing.")
        for name, fault in FAULTS.items():
            status, complaint = guard(program, name, [load for _, load in fault.noticed])
            complaints = complaint.partition("More than recorded: ")[2].partition(". ")[0].split(", ")
            if status == 0 or any(f"{count} of {load}" not in complaints for count, load in fault.noticed):
                sys.exit(f"The guard has missed the {name}.")
    print("The guard has noticed every fault.")


if __name__ == "__main__":
    main()
