"""Measures the take-over of a lone etcd that was killed, beside `etcdutl snapshot restore` and a start of etcd on the same data.

Each side starts with its input outside the page cache. Exits with 1 if the take-over needs more than 1 GiB of memory, or more
than twice etcd's time."""
import argparse
import contextlib
import glob
import os
import sys
import tempfile
import time

from harness import TOOLS
from harness.fixtures.gateway import EVERYTHING, call
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, run

ETCD = os.path.join(TOOLS, "etcd-3.7")


def evict(root: str) -> None:
    for path in filter(os.path.isfile, glob.glob(f"{root}/**", recursive=True)):
        with open(path, "rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def summary(server: Server) -> tuple[str, str]:
    """The number of keys, and the revision."""
    answer = call(server, "kv/range", {**EVERYTHING, "count_only": True})
    return answer["count"], answer["header"]["revision"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", default=default_daymark(), help="the program")
    parser.add_argument("--gigabytes", type=float, default=2, help="size of the values; needs four times as much disk")
    parser.add_argument("--value-bytes", type=int, default=3500, help="default: %(default)s")
    parser.add_argument("--uncompacted", action="store_true", help="keep the whole history")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="daymark-take-over-") as root, contextlib.ExitStack() as cleanup:
        server, restored = (Server("etcd", f"{ETCD}/etcd", root, name) for name in ("original", "restored"))
        cleanup.callback(server.kill)
        cleanup.callback(restored.kill)
        server.start()
        endpoints, snapshot = f"--endpoints={server.address()}", f"{root}/snapshot.db"
        puts = max(1, min(50, 1_000_000 // options.value_bytes))
        run([options.daymark, "bench", "txn-put", endpoints, "--clients=8", f"--val-size={options.value_bytes}", f"--txn-ops={puts}",
             f"--total={int(options.gigabytes * 1e9 / options.value_bytes / puts)}"])
        expected = summary(server)
        if not options.uncompacted:
            call(server, "kv/compaction", {"revision": expected[1], "physical": True}, timeout=600)
        run([f"{ETCD}/etcdctl", endpoints, "snapshot", "save", snapshot])
        server.kill()
        print(f"{expected[0]} keys in a database of {os.path.getsize(snapshot) / 1e9:.2f} GB")

        evict(root)
        begun = time.monotonic()
        run([f"{ETCD}/etcdutl", "snapshot", "restore", snapshot, "--data-dir", restored.dir, "--name", restored.name,
             f"--initial-advertise-peer-urls={restored.peer_url()}", f"--initial-cluster={restored.name}={restored.peer_url()}"])
        restored.start()
        of_etcd = time.monotonic() - begun
        print(f"etcdutl and etcd: serving after {of_etcd:.1f} s, with at most {restored.peak_bytes() >> 20} MiB")
        restored.remove()
        os.remove(snapshot)

        evict(root)
        server.binary = options.daymark
        server.flags.append("--daymark-take-over")
        seconds = server.start()
        print(f"take-over: serving after {seconds:.1f} s ({seconds / of_etcd:.2f} times), with at most {server.peak_bytes() >> 20} MiB")
        if summary(server) != expected:
            sys.exit(f"keys and revision are {summary(server)}, and were {expected}")
        return int(seconds > 2 * of_etcd or server.peak_bytes() > 1 << 30)


if __name__ == "__main__":
    sys.exit(main())
