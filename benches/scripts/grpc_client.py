"""A blocking gRPC client without TLS that makes one call at a time. Unlike the JSON gateway, it adds no conversion to the
server's CPU time."""
import socket
from collections.abc import Callable, Mapping

DATA, HEADERS, RESET, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM = ACK = 1
END_HEADERS = 4
CANCEL = 8
INITIAL_WINDOW_SIZE = b"\0\4"
DEFAULT_WINDOW = 65_535
OWN_WINDOW = 1 << 30
FRAME_BYTES = 16_384


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def field(tag: int, value: int | bytes) -> bytes:
    """One field in protobuf. A message is the concatenation of its fields."""
    return varint(8 * tag) + varint(value) if isinstance(value, int) else varint(8 * tag + 2) + varint(len(value)) + value


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


class Connection:
    def __init__(self, port: int, metadata: Mapping[str, str]) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=300)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rwb", 1 << 20)
        self.metadata, self.stream, self.is_open = metadata, -1, False
        self.initial_window = self.connection_window = self.stream_window = DEFAULT_WINDOW
        self.response_bytes = self.unacknowledged = 0
        self.trailers = b""
        self.file.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._send(SETTINGS, 0, 0, INITIAL_WINDOW_SIZE + OWN_WINDOW.to_bytes(4))
        self._send(WINDOW_UPDATE, 0, 0, OWN_WINDOW.to_bytes(4))

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def call(self, method: str, request: bytes, at_least: int = 1, consume: Callable[[bytes], object] = len) -> None:
        """Gives each piece of the response to `consume`. Fails if there are fewer bytes than `at_least`, as after an error.
        A watch is cancelled once it has so many."""
        self.stream, self.stream_window, self.is_open, self.response_bytes = self.stream + 2, self.initial_window, True, 0
        headers = {":method": "POST", ":scheme": "http", ":authority": "localhost", ":path": f"/etcdserverpb.{method}",
                   "te": "trailers", "content-type": "application/grpc", **self.metadata}
        literals = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
        self._send(HEADERS, END_HEADERS, self.stream, literals.encode())
        rest = memoryview(len(request).to_bytes(5) + request)
        while self.is_open:
            if (size := min(len(rest), FRAME_BYTES, self.connection_window, self.stream_window)) > 0:
                self._send(DATA, END_STREAM if size == len(rest) else 0, self.stream, bytes(rest[:size]))
                self.connection_window -= size
                self.stream_window -= size
                rest = rest[size:]
            elif method == "Watch/Watch" and self.response_bytes >= at_least:
                self._send(RESET, 0, self.stream, CANCEL.to_bytes(4))
                self.file.flush()
                return
            else:
                self._receive(consume)
        if self.response_bytes < at_least:
            raise ConnectionError(f"{method} returned {self.response_bytes} bytes instead of {at_least}: {self.trailers!r}")

    def _send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self.file.write(frame(kind, flags, stream, payload))

    def _receive(self, consume: Callable[[bytes], object]) -> None:
        self.file.flush()
        if len(head := self.file.read(9)) < 9:
            raise ConnectionError("the server closed the connection")
        kind, flags, stream, payload = head[3], head[4], int.from_bytes(head[5:]), self.file.read(int.from_bytes(head[:3]))
        if kind == DATA:
            if stream == self.stream:
                consume(payload)
                self.response_bytes += len(payload)
            self.unacknowledged += len(payload)
            if self.unacknowledged >= OWN_WINDOW // 16:
                for owner in (0, stream):
                    self._send(WINDOW_UPDATE, 0, owner, self.unacknowledged.to_bytes(4))
                self.unacknowledged = 0
        elif kind == WINDOW_UPDATE:
            self.connection_window += int.from_bytes(payload) if stream == 0 else 0
            self.stream_window += int.from_bytes(payload) if stream == self.stream else 0
        elif kind == PING and not flags & ACK:
            self._send(PING, ACK, 0, payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = {payload[at:at + 2]: int.from_bytes(payload[at + 2:at + 6]) for at in range(0, len(payload), 6)}
            change = settings.get(INITIAL_WINDOW_SIZE, self.initial_window) - self.initial_window
            self.initial_window += change
            self.stream_window += change
            self._send(SETTINGS, ACK, 0, b"")
        elif stream == self.stream and (kind == RESET or (kind == HEADERS and flags & END_STREAM)):
            self.is_open, self.trailers = False, payload
