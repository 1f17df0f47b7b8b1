"""The table that compare.py prints: its rows, and the ratio to etcd that Daymark must not exceed in each."""
from collections.abc import Mapping
from typing import NamedTuple

from harness.fixtures.members import Results


class Row(NamedTuple):
    """A line of the table."""
    load: str
    figure: str
    what: str
    # None if there is no aim beside etcd.
    ratio_max: float | None
    # What is compared with etcd.
    side: str = "daymark"
    # An aim for Daymark's figure itself, whatever etcd's is.
    value_max: float | None = None


ROWS = (
    Row("kubernetes", "cpu_us", "5,000 nodes on three members: CPU of all members for a write, us", 0.75),
    Row("kubernetes", "p99_us", "p99 of a write, us", 0.5),
    Row("kubernetes", "fill_seconds", "an API server lists the objects of {stored_nodes:,} nodes, s", 1.1),
    Row("kubernetes", "written_mb", "bytes written to disk, MB", 1.2),
    Row("kubernetes", "resident_mb", "resident memory of all members, MB", 1.0),
    Row("pods", "update_cpu_us", "update of a Pod of 5 KB at full load: server CPU, us", 0.45),
    Row("pods", "update_kb", "bytes written to disk, KB", 1.2),
    Row("pods", "keys_us", "list of their keys: CPU for each, us", 1.5),
    Row("pods", "count_us", "first Pod of a namespace, and their count: CPU, us", 1.5),
    Row("pods", "list_us", "list of all Pods: CPU for each, us", 1.1),
    Row("pods", "large_pages_us", "the same in pages of 10,000, us", 1.1),
    Row("pods", "pages_us", "the same in pages of 500, us", 1.1),
    Row("pods", "delete_us", "delete of a range of Pods: CPU for each, us", 1.5),
    Row("past", "list_us", "list of {past_keys:,} keys that have changed three times since: CPU for each, us", 3),
    Row("past", "pages_us", "the same in pages of 10,000, us", 3),
    Row("past", "snapshot_us", "snapshot of these keys: CPU for each version, us", 1.1),
    Row("updates-1000", "cpu_us", "1,000 guarded updates a second: server CPU of an update, us", 0.42),
    Row("updates-1000", "cpu_us", "their floor, us", None, "floor"),
    Row("updates-5000", "cpu_us", "5,000 a second, us", 0.52),
    Row("updates-5000", "cpu_us", "their floor, us", None, "floor"),
    Row("three-members-updates-1000", "cpu_us", "1,000 a second on three members: CPU of all members, us", 0.62),
    Row("three-members-updates-1000", "cpu_us", "their floor, us", None, "floor"),
    Row("three-members-updates-1000", "p50_us", "p50 of an update, us", 0.7),
    Row("three-members-updates-1000", "p99_us", "p99, us", 0.5),
    Row("three-members-updates-3000", "cpu_us", "3,000 a second on three members: CPU of all members, us", 0.75),
    Row("three-members-updates-3000", "cpu_us", "their floor, us", None, "floor"),
    Row("three-members-updates-3000", "p50_us", "p50 of an update, us", 0.7),
    Row("three-members-updates-3000", "p99_us", "p99, us", 0.5),
    Row("switches", "switches", "one of 1,000 updates a second on three members: context switches", None, value_max=20),
    Row("switches", "system_calls", "system calls", None, value_max=50),
    Row("capacity", "per_second", "most updates a second on three members with a p99 below 50 ms", None),
    Row("idle", "cpu_ms", "idle member: CPU in a second, ms", 0.3),
    Row("idle", "resident_mb", "resident memory, MB", 0.9),
    Row("one-client", "p50_us", "one client on one connection: p50 of a put, us", 0.75),
    Row("one-client", "p99_us", "p99, us", 0.7),
    Row("three-members-one-client", "p50_us", "one client of the leader of three: p50 of a put, us", 0.8),
    Row("three-members-one-client", "p99_us", "p99, us", 0.6),
    Row("official-puts", "seconds", "{puts:,} random puts by etcd's `benchmark`, s", 0.35),
    Row("official-puts", "cpu_us", "server CPU of a put, us", 0.12),
    Row("client-crate-puts", "cpu_us", "random puts by the crate etcd-client: server CPU of a put, us", 0.28),
    Row("client-crate-gets", "cpu_us", "of a read of one key, us", 0.12),
    Row("puts", "seconds", "{puts:,} random puts by `daymark bench`, s", 0.3),
    Row("puts", "cpu_us", "server CPU of a put, us", 0.15),
    Row("puts", "resident_mb", "resident memory afterwards, MB", 0.5),
    Row("puts", "disk_mb", "disk afterwards, MB", 0.6),
    Row("gets", "cpu_us", "linearizable read of one of these keys: server CPU, us", 0.33),
    Row("serializable-gets", "cpu_us", "serializable read: server CPU, us", 0.33),
    Row("restart", "after_stop_seconds", "healthy after SIGTERM with these keys, s", 0.1),
    Row("restart", "after_kill_seconds", "healthy after kill -9, s", 0.1),
    Row("three-members", "seconds", "{three_members_puts:,} random puts to three members, s", 0.4),
    Row("three-members", "cpu_us", "CPU of all members for a put, us", 0.25),
    Row("lists", "seconds", "a list of {listed_keys:,} keys in pages of 500, s", 0.2),
    Row("counts", "p50_us", "count of {listed_keys:,} keys: p50, us", 0.002),
    Row("leases", "growth_mb", "memory of {leases:,} idle leases, MB", 0.25),
    Row("keepalives", "cpu_us", "server CPU of a lease renewal, us", 0.25),
    Row("events", "cpu_us", "10,000 watchers of one prefix on 100 streams: server CPU of an event, us", 0.11),
    Row("event-latency", "p50_us", "1,000 watchers, 1,000 puts a second: p50 from put to event, us", 0.75),
    Row("event-latency", "p50_us", "its floor, us", None, "floor"),
    Row("event-latency", "p99_us", "p99, us", 0.4),
    Row("fan-out", "seconds", "one change until the last of {watchers:,} watchers has it, s", None),
    Row("idle-watchers", "bytes", "{watchers:,} idle watchers, 100 a stream: memory of one, bytes", None, value_max=300),
    Row("resume", "seconds", "1,000 watchers on 10 connections resume after {missed_puts:,} other changes, s", 0.12),
    Row("resume", "records", "records read for them", None),
    Row("progress", "p99_us", "progress request beside puts at full load: p99, us", None, value_max=5000),
    Row("slow-readers", "p99_times", "100 watchers never read: p99 of puts, times that without them", None, value_max=1.2),
    Row("slow-readers", "growth_mb", "memory that they add, MB", None),
    Row("overwrites", "cpu_times",
        "{overwritten_keys:,} keys put twice: server CPU of an update, times that of an insert", None, value_max=1.2),
    Row("soak", "size_mb", "soak: largest size that counts against the quota, MB", 1.0),
    Row("soak", "live_mb", "its keys and values, MB", None),
    Row("soak", "disk_mb", "files of a member a minute after the last compaction, MB", 1.0),
    Row("soak", "p99_us", "highest p99 of any kind of request at the end, us", 1.0),
    Row("soak", "p99_times", "p99 at the end, times that at the start: the worst kind", None, value_max=1.5),
    Row("api-server", "leader_cpu_us",
        "kube-apiserver on three members, 150 writes a second: leader's CPU for a write, us", 0.55),
    Row("api-server", "create_us", "mean time of a create in the store, as the API server sees it, us", 0.75),
    Row("api-server", "update_us", "of an update, us", 0.75),
)


def number(value: float) -> str:
    """Three digits, or all those before the point."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(results: Results, size: Mapping[str, object]) -> str:
    lines = ["| what | etcd | Daymark | ratio | at most |", "|---|---|---|---|---|"]
    for row in ROWS:
        if row.load not in results.loads:
            continue
        what, sides = row.what.format(**size), results.loads[row.load].get(row.figure, {})
        if row.side not in sides:
            continue
        daymark = results.median(row.load, row.figure, row.side)
        if "etcd" not in sides:
            lines.append(f"| {what} | | {number(daymark)} | | |")
            continue
        etcd = results.median(row.load, row.figure, "etcd")
        ratio = daymark / etcd if etcd else float("inf")
        shown = f"{ratio:.2g}" if row.ratio_max is None or ratio <= row.ratio_max else f"**{ratio:.2g}**"
        value = number(daymark) if row.value_max is None or daymark <= row.value_max else f"**{number(daymark)}**"
        aim = f"{row.value_max:,} for Daymark itself" if row.value_max else row.ratio_max or ""
        lines.append(f"| {what} | {number(etcd)} | {value} | {shown} | {aim} |")
    return "\n".join(lines)
