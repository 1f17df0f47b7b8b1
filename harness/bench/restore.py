"""Measures the restore of a large store to a chosen time, from a plain and from an encrypted backup, and checks the result.

The backups have as many files of changes as a week has minutes. All of them follow one full backup and are nearly half as large,
which is the most that a restore ever reads. The chosen time is at their end, just before some keys are deleted."""
import argparse
import datetime
import glob
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

from harness import TOOLS
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, run

VALUE_BYTES = 2000
CHANGED_SHARE = 0.45
ETCDCTL = os.path.join(TOOLS, "etcd-3.7", "etcdctl")
AGE_KEYGEN = os.path.join(TOOLS, "age-1.3.1", "bin", "age-keygen")
PLACES = ("plain", "encrypted")


def digest(server: Server, revision: int) -> str:
    """The digest of all keys and values at a revision. It reads them in parts, by the first byte of the key."""
    total = hashlib.sha256()
    bounds = [bytes([first]) for first in range(4, 256, 4)]
    for start, end in zip([b"", *bounds], [*bounds, b"--from-key"], strict=True):
        flags = [ETCDCTL, "get", "--command-timeout=10m", f"--endpoints={server.address()}", f"--rev={revision}"]
        keys = [end, b"--", start] if end == b"--from-key" else [b"--", start or b"\x01", end]
        total.update(subprocess.run([*map(os.fsencode, flags), *keys], stdout=subprocess.PIPE, check=True).stdout)
    return total.hexdigest()


def prepare(options: argparse.Namespace, root: str) -> dict[str, str]:
    """Makes the backups. Returns the chosen time, with the revision and the digest that the store had then."""
    keys = int(options.gigabytes * 1e9 / VALUE_BYTES)
    server = Server("daymark", options.daymark, root, "original", quota_bytes=-1)
    recorders: dict[str, subprocess.Popen[bytes]] = {}

    def wait_until(is_there: Callable[[list[str]], bool]) -> None:
        for place, recorder in recorders.items():
            while not (os.path.isdir(place) and is_there(os.listdir(place))):
                if recorder.poll() is not None:
                    sys.exit(f"the backup into {place} has ended")
                time.sleep(1)

    run([AGE_KEYGEN, "-o", f"{root}/key"])
    public_key = run([AGE_KEYGEN, "-y", f"{root}/key"]).strip()
    try:
        server.start()
        endpoints = f"--endpoints={server.address()}"
        put = [options.daymark, "bench", "put", endpoints, "--disposable", "--clients=100", f"--val-size={VALUE_BYTES}"]
        run([*put, f"--total={keys}"])
        for name, flags in zip(PLACES, ([], ["--encrypt-to", public_key]), strict=True):
            place = os.path.join(root, name)
            recorders[place] = subprocess.Popen([options.daymark, "backup", "run", endpoints, "--to", place, "--every=30ms", *flags])
        wait_until(lambda names: any(name.endswith((".db", ".db.age")) for name in names))
        run([*put, f"--total={int(keys * CHANGED_SHARE)}", f"--key-space-size={keys}", "--rate=5000"])
        wait_until(lambda names: len(names) > options.files)
        revision = json.loads(run([ETCDCTL, endpoints, "get", "none", "-w", "json"]))["header"]["revision"]
        # The recorders may be behind.
        wait_until(lambda names: any(f"{revision}.changes" in name for name in names))
        time.sleep(1)
        chosen = datetime.datetime.now(datetime.UTC).isoformat()
        run([ETCDCTL, endpoints, "del", "--prefix", "ab"])
        run([ETCDCTL, endpoints, "put", "too", "late"])
        for recorder in recorders.values():
            recorder.terminate()
            recorder.wait()
        return {"time": chosen, "revision": str(revision), "digest": digest(server, revision)}
    finally:
        for recorder in recorders.values():
            recorder.kill()
        server.remove()


def measure(options: argparse.Namespace, root: str, name: str) -> None:
    place, facts = os.path.join(root, name), os.path.join(root, "expected.json")
    if not os.path.exists(facts):
        prepared = prepare(options, root)
        with open(facts, "w") as file:
            json.dump(prepared, file)
    with open(facts) as file:
        expected = json.load(file)
    # A restore after a disaster finds nothing in the page cache.
    for path in glob.glob(f"{place}/*"):
        with open(path, "rb") as backup:
            os.posix_fadvise(backup.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    server = Server("daymark", options.daymark, root, "restored", quota_bytes=-1)
    try:
        begun = time.monotonic()
        said = subprocess.run(
            [options.daymark, "backup", "restore", "--from", place, "--time", expected["time"], "--data-dir", server.dir,
             *(["--identity", f"{root}/key"] if name == "encrypted" else []),
             f"--name={server.name}", f"--initial-advertise-peer-urls={server.peer_url()}",
             f"--initial-cluster={server.name}={server.peer_url()}"], stderr=subprocess.PIPE, text=True, check=False).stderr
        print(said, file=sys.stderr)
        server.start()
        seconds = time.monotonic() - begun
        if f"revision {expected['revision']}\n" not in said or digest(server, 0) != expected["digest"]:
            sys.exit(f"the restored store is not the one of revision {expected['revision']}")
    finally:
        server.remove()
    for kind in ("db", "changes"):
        files = glob.glob(f"{place}/*.{kind}*")
        print(f"{len(files)} files *.{kind}: {sum(map(os.path.getsize, files)) / 1e9:.2f} GB")
    print(f"{name}: revision {expected['revision']} is restored and served after {seconds:.0f} s; keys and values are equal")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", default=default_daymark(), help="the program")
    parser.add_argument("--gigabytes", type=float, default=5, help="size of the values; needs seven times as much disk")
    parser.add_argument("--files", type=int, default=7 * 24 * 60, help="least number of files of changes")
    parser.add_argument("--dir", help="keep the backups in this directory, and use those of an earlier run")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="daymark-restore-", dir=options.dir) as root:
        for name in PLACES:
            measure(options, options.dir or root, name)


if __name__ == "__main__":
    main()
