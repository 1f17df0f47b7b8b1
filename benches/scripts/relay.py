"""Distance between processes on one machine: a relay on loopback that holds bytes back. It has no limit of bandwidth."""
import asyncio
import contextlib
import os
import socket
import threading

from members import free_port


class Relay:
    """Passes connections on to the port `target`. The delays may be changed at any time."""

    def __init__(self, target: int, is_idle: bool = False) -> None:
        """`is_idle`: the relay gets only the cores that nobody else wants."""
        self.port, self.listener = free_port()
        self.target, self.is_idle = target, is_idle
        self.seconds_there, self.seconds_back = 0.0, 0.0
        self.listener.listen()
        threading.Thread(target=lambda: asyncio.run(self.serve()), daemon=True).start()

    async def serve(self) -> None:
        if self.is_idle:
            # On Linux, this is for the calling thread alone.
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        await (await asyncio.start_server(self.connect, sock=self.listener, limit=1 << 20)).serve_forever()

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", self.target, limit=1 << 20)
        except OSError:
            writer.close()
            return
        # asyncio does this only for sockets that it has made itself.
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.gather(self.pump(reader, inner_writer, True), self.pump(inner_reader, writer, False))

    async def pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, is_way_there: bool) -> None:
        def deliver(chunk: bytes) -> None:
            if not sink.is_closing():
                sink.write(chunk)

        loop, due = asyncio.get_running_loop(), 0.0
        with contextlib.suppress(OSError):
            while chunk := await source.read(1 << 20):
                # Strictly later than the chunk before, so that the order holds.
                due = max(due + 1e-6, loop.time() + (self.seconds_there if is_way_there else self.seconds_back))
                loop.call_at(due, deliver, chunk)
        loop.call_at(due + 1e-6, sink.close)
