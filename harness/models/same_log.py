"""A release and today's program apply one generated log, and must hold the same afterwards.

The two form a cluster, and take the writes in turn. The log has entries just below, at and just above the limits that decide what
apply does. After each of those, the members must have the same revision, alarms, leases, bookmarks and tenants. After each part of
the log, they must also have the same keys, hashes and events. Both are then killed, and must hold the same again once they have
replayed the log.

The seed chooses sizes, options, which parts run in a tenant, and which member takes which write."""
import argparse
import contextlib
import random
import sys
import tempfile
import time
from collections.abc import Callable

from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark
from harness.models.same_log_cluster import Difference, MixedCluster, Unexpected
from harness.models.same_log_entries import Generator

PARTS: dict[str, Callable[[Generator], None]] = {
    "responses": Generator.responses,
    "values": Generator.values,
    "operations": Generator.operations,
    "leases": Generator.leases,
    "lags": Generator.lags,
    "tenant-limits": Generator.tenant_limits,
    "tenant-held-events": Generator.held_events,
    "large-deletes": Generator.large_deletes,
    "large-revision": Generator.large_revision,
}
# For the other parts, this changes from one seed to the next. A tenant may not delete as much as the large revision does.
IN_TENANT = {"tenant-limits": True, "tenant-held-events": True, "large-revision": False}


def run_part(cluster: MixedCluster, name: str, seed: int, many_keys: int) -> None:
    """A part makes the same choices whichever others run."""
    rng, begun = random.Random(f"{seed} {name}"), time.monotonic()
    cluster.writes = cluster.refusals = 0
    cluster.tenant = name if IN_TENANT.get(name, (seed + list(PARTS).index(name)) % 2 == 0) else ""
    cluster.begin_with(rng.choice(cluster.members))
    if cluster.tenant:
        cluster.prepare("tenant/create", {"name": name, "settings": {"open": True}, "allow_unprotected": True})
    PARTS[name](Generator(cluster, rng, many_keys))
    cluster.compare_journals()
    cluster.compare_across_kill()
    place = "in a tenant" if cluster.tenant else "outside the tenants"
    print(f"{name}, {place}: {cluster.writes} writes, {cluster.refusals} refused, {time.monotonic() - begun:.1f} s", flush=True)
    cluster.empty_store()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--released", metavar="FILE", required=True, help="the binary of the last release")
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keys", type=int, default=20_000,
                        help="the keys of a large delete; a tenant refuses more than about 30,000 (default: %(default)s)")
    parser.add_argument("--only", action="append", choices=PARTS, help="run this part of the log; may be repeated")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with contextlib.ExitStack() as cleanup:
        root = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="daymark-same-log-"))
        released, today = Server("daymark", options.released, root, "released"), Server("daymark", options.daymark, root, "today")
        cluster = MixedCluster(released, today, cleanup)
        for name in options.only or PARTS:
            try:
                run_part(cluster, name, options.seed, options.keys)
            except Difference as error:
                sys.exit(f"seed {options.seed}, part {name}: the states differ {error}")
            except Unexpected as error:
                sys.exit(f"seed {options.seed}, part {name}: the members agree, but not with the rule for {error}")


if __name__ == "__main__":
    main()
