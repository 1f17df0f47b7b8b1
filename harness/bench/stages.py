"""Attributes the slowest writes of a run to their stages. The members send traces of a sample of their calls, and this is
the least of an OpenTelemetry collector that takes them. docs/reference/logging.md explains the stages."""
import collections
import contextlib
import socketserver
import statistics
import threading
from collections.abc import Iterator

from harness.fixtures.grpc_client import ACK, DATA, END_HEADERS, END_STREAM, HEADERS, PING, SETTINGS, WINDOW_UPDATE, frame

CALLS_PER_MILLION = 20_000
PREFACE_BYTES = 24
# The member's own "log" runs beside "quorum".
STAGES = ("queue", "forward", "log", "quorum", "apply")
WRITE = "etcdserverpb.KV/Txn"
# Fields of a span.
TRACE_ID, NAME, START, END = 1, 5, 7, 8


def fields(message: bytes) -> dict[int, list[bytes]]:
    """The fields of a protobuf message by number, except for varints."""
    found, at = collections.defaultdict(list), 0

    def varint() -> int:
        nonlocal at
        byte, at = message[at], at + 1
        return byte if byte < 0x80 else byte & 0x7F | varint() << 7

    while at < len(message):
        number, kind = divmod(varint(), 8)
        length = {1: 8, 5: 4}.get(kind) or varint()
        if kind != 0:
            found[number].append(message[at:at + length])
            at += length
    return found


class Collector:
    """Keeps the exports undecoded, so that it takes no CPU time from the run."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self.exports: list[bytes] = []
        exports = self.exports

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                bodies: dict[int, bytearray] = collections.defaultdict(bytearray)
                with contextlib.suppress(ConnectionError):
                    self.rfile.read(PREFACE_BYTES)
                    self.wfile.write(frame(SETTINGS, 0, 0, b""))
                    while len(head := self.rfile.read(9)) == 9:
                        kind, flags, stream, payload = head[3], head[4], int.from_bytes(head[5:]), self.rfile.read(int.from_bytes(head[:3]))
                        if kind in (SETTINGS, PING) and not flags & ACK:
                            self.wfile.write(frame(kind, ACK, 0, payload if kind == PING else b""))
                        if kind == DATA and payload:
                            bodies[stream] += payload
                            self.wfile.write(b"".join(frame(WINDOW_UPDATE, 0, owner, len(payload).to_bytes(4)) for owner in (0, stream)))
                        if kind == DATA and flags & END_STREAM:
                            exports.append(bytes(bodies.pop(stream)[5:]))
                            self.wfile.write(frame(HEADERS, END_HEADERS, stream, b"\x88\0\x0ccontent-type\x10application/grpc") + frame(DATA, 0, stream, bytes(5))
                                             + frame(HEADERS, END_HEADERS | END_STREAM, stream, b"\0\x0bgrpc-status\x010"))

        server = cleanup.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cleanup.callback(server.shutdown)
        self.flags = ["--enable-distributed-tracing", f"--distributed-tracing-address=127.0.0.1:{server.server_address[1]}",
                      f"--distributed-tracing-sampling-rate={CALLS_PER_MILLION}"]

    def spans(self) -> Iterator[dict[int, list[bytes]]]:
        scopes = (scope for export in self.exports for resource in fields(export)[1] for scope in fields(resource)[2])
        return (fields(span) for scope in scopes for span in fields(scope)[2])

    def slowest_percent(self, since_nanos: int) -> dict[str, float]:
        """The mean milliseconds of these writes in the member that has received them, and of each of their stages."""
        calls: dict[bytes, dict[str, float]] = collections.defaultdict(dict)
        for span in self.spans():
            start, end = (int.from_bytes(span[time][0], "little") for time in (START, END))
            if start >= since_nanos:
                calls[span[TRACE_ID][0]][span[NAME][0].decode()] = (end - start) / 1e6
        writes = sorted((call for call in calls.values() if WRITE in call), key=lambda call: -call[WRITE])
        slowest = writes[:len(writes) // 100 + 1]
        return {f"slowest_{'call' if name == WRITE else name}_ms": statistics.mean(call.get(name, 0) for call in slowest) for name in (WRITE, *STAGES) if slowest}
