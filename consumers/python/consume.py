#!/usr/bin/env python3
"""Prints the keys of a prefix and then each change, at least once across restarts and compactions. Replace `handle` with
your own code. Exits with 3 if events are lost; after `daymark bookmark recover NAME`, it begins with the keys again.
The bookmark calls use the connection and the credentials of the `etcd3` package."""
import argparse
import itertools
import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import etcd3
import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# Daymark's compiled .proto files. Copy the file along with this one.
DESCRIPTORS = Path(__file__).resolve().parent / "../../api/src/generated/descriptors.bin"
TIMEOUT_SECONDS = 15
PAGE_KEYS = 256
EXIT_LOST = 3
FULL_QUOTA = "database space exceeded"
# Consumers store their positions below this prefix, and do not handle these keys.
POSITIONS = b".feed/"
# A position is a revision and the number of its handled events. This number means all of them.
WHOLE = 2**64 - 1
# Without this, a member that is cut off from the others keeps reporting that nothing has changed.
HAS_LEADER = ("hasleader", "true")
# The last one is an expired token. A wrong password has another code.
TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED,
             grpc.StatusCode.UNAUTHENTICATED}


def handle(kind: str, pair: Any) -> None:
    """`kind` is LIST, PUT or DELETE. If this raises an exception, the next start gets the event again."""
    print(kind, pair.key.decode(errors="replace"), pair.value.decode(errors="replace"), flush=True)


class LostError(Exception):
    """Events are missing."""


class Api:
    """Calls Daymark's methods by name. Generated stubs would collide with those of `etcd3`; a separate pool does not."""

    def __init__(self, client: Any, user: str | None = None, password: str | None = None) -> None:
        self.user = user
        self.password = password
        self.channel = client.channel
        self.metadata = (*(client.metadata or ()), HAS_LEADER)
        self.pool = descriptor_pool.DescriptorPool()
        self.factory = message_factory.MessageFactory(self.pool)
        for file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file:
            self.pool.Add(file)

    def stream(self, path: str, /, **fields: object) -> Iterator[Any]:
        """Sends one request and yields the responses. Cancels the call if the member stays silent."""
        service, name = path.split("/")
        method = self.pool.FindServiceByName(service).methods_by_name[name]
        request, response = map(self.factory.GetPrototype, (method.input_type, method.output_type))
        send = self.channel.unary_stream(f"/{path}", request.SerializeToString, response.FromString)
        responses = send(request(**fields), metadata=self.metadata)
        while True:
            silence = threading.Timer(TIMEOUT_SECONDS, responses.cancel)
            silence.start()
            try:
                message = next(responses, None)
            finally:
                silence.cancel()
            if message is None:
                return
            yield message

    def call(self, path: str, /, **fields: object) -> Any:
        try:
            (response,) = self.stream(path, **fields)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAUTHENTICATED or not self.user:
                raise
            # Starting again would never finish work that takes longer than a token lasts.
            self.metadata = (HAS_LEADER,)
            (login,) = self.stream("etcdserverpb.Auth/Authenticate", name=self.user, password=self.password)
            self.metadata = (("token", login.token), HAS_LEADER)
            (response,) = self.stream(path, **fields)
        return response


def is_transient(error: grpc.RpcError) -> bool:
    return error.code() in TRANSIENT or any(text in error.details() for text in (FULL_QUOTA, "too many requests"))


class Position:
    """How far the consumer has come, in the key `.feed/NAME`. It also has the ID of the bookmark. So a consumer finds out
    if the bookmark was deleted, replaced or advanced while it was not running."""

    def __init__(self, name: str) -> None:
        self.key = POSITIONS + name.encode()
        self.bookmark_id = 0
        self.handled = [0, 0]
        # Both are 0 while the key has not been found.
        self.create_revision = 0
        self.mod_revision = 0
        # Whether the user lacks the permission for the key, so that only this process knows the position.
        self.is_local = False

    def read(self, api: Api) -> None:
        try:
            pairs = [] if self.is_local else api.call("etcdserverpb.KV/Range", key=self.key).kvs
        except grpc.RpcError as error:
            self.keep_local(error)
            return
        if self.create_revision and [pair.create_revision for pair in pairs] != [self.create_revision]:
            raise LostError("the position was deleted, or another replica has recovered")
        for pair in pairs:
            self.bookmark_id, self.handled, *_ = json.loads(pair.value)
            self.create_revision = pair.create_revision
            self.mod_revision = pair.mod_revision
            if not self.bookmark_id:
                raise LostError("the cluster has gone back to a copy of its data, which lacks events that were handled")

    def write(self, api: Api, bookmark_id: int, handled: list[int]) -> None:
        """Stores the position unless another replica has changed it, and reads the result."""
        put = {"key": self.key, "value": json.dumps([bookmark_id, handled], separators=(",", ":")).encode()}
        try:
            if not self.is_local:
                api.call("etcdserverpb.KV/Txn", compare=[{"key": self.key, "target": "MOD", "mod_revision": self.mod_revision}],
                         success=[{"request_put": put}])
        except grpc.RpcError as error:
            if FULL_QUOTA not in error.details():
                self.keep_local(error)
            else:
                # The caller writes again. Starting over would repeat its events.
                print(f"waiting: {error.details()}", file=sys.stderr)
                time.sleep(1)
        if self.is_local:
            self.bookmark_id = bookmark_id
            self.handled = handled
        self.read(api)

    def keep_local(self, error: grpc.RpcError) -> None:
        if error.code() != grpc.StatusCode.PERMISSION_DENIED or self.create_revision:
            raise error
        print(f"without permission for {self.key.decode()}, a loss between two runs may go unnoticed", file=sys.stderr)
        self.is_local = True

    def has_handled(self, revision: int) -> bool:
        return self.handled >= [revision, WHOLE]


class Consumer:
    """Outlives its connections. Any number of replicas may run with one name."""

    def __init__(self, name: str, prefix: bytes) -> None:
        self.name = name
        self.key = prefix or b"\0"
        self.range_end = etcd3.utils.increment_last_byte(prefix) if prefix else b"\0"
        self.position = Position(name)
        self.last_event: Any = None
        self.last_put_revision = 0

    def consume(self, api: Api) -> None:
        """Continues at the position. Returns if it has to be called again."""
        bookmark = self.open(api)
        try:
            if self.position.handled == [0, 0]:
                print("listing all keys: the consumer is new", file=sys.stderr)
                self.list_keys(api)
                # A later revision would drop events, such as the deletion of a key that an interrupted list has handled.
                self.store(api, bookmark.revision)
                api.call("daymark.v1.Bookmarks/Advance", name=self.name, id=bookmark.id, revision=bookmark.revision)
            self.watch(api, bookmark)
        except grpc.RpcError as error:
            # Another replica has gone on, or `open` finds out what is lost.
            if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                raise

    def open(self, api: Api) -> Any:
        """Returns the bookmark. It creates one only for a new consumer, so that no loss is hidden."""
        position = self.position
        stored = position.handled
        position.read(api)
        bookmark = next((found for found in api.call("daymark.v1.Bookmarks/List").bookmarks if found.name == self.name), None)
        if not bookmark and position.bookmark_id:
            raise LostError("the bookmark was deleted, its lease has ended, or the cluster was restored")
        bookmark = bookmark or api.call("daymark.v1.Bookmarks/Create", name=self.name, key=self.key, range_end=self.range_end).bookmark
        if bookmark.state == bookmark.LOST:
            raise LostError(bookmark.lost_reason)
        if (bookmark.key, bookmark.range_end) != (self.key, self.range_end):
            sys.exit("the bookmark exists with another range")
        while not position.bookmark_id:
            position.write(api, bookmark.id, [0, 0])
            if position.is_local and bookmark.state == bookmark.ACTIVE:
                position.handled = [bookmark.revision, WHOLE]
        if position.bookmark_id != bookmark.id:
            raise LostError("the bookmark was replaced by another one of the same name")
        if position.handled < stored or self.is_replaced(api):
            self.invalidate(api)
        while (position.create_revision or position.handled != [0, 0]) and self.has_skipped(api, bookmark):
            # Another replica moves the position before it acknowledges.
            checked = position.mod_revision
            position.read(api)
            if position.mod_revision == checked:
                raise LostError("another program has acknowledged unhandled events")
        return bookmark

    def has_skipped(self, api: Api, bookmark: Any) -> bool:
        """Asks the member whether the bookmark has dropped events after the position."""
        # An earlier list may have been handled in part, and the next one does not show what was deleted since.
        revision, number = [self.position.create_revision, WHOLE] if self.position.handled == [0, 0] else self.position.handled
        own = {"name": self.name, "id": bookmark.id}
        try:
            answer = api.call("daymark.v1.Consumers/Check", revision=revision, number=number, **own)
            if answer.verdict != answer.UNKNOWN:
                return answer.verdict == answer.SKIPPED
        except grpc.RpcError as error:
            # If the bookmark has just ended, the watch fails, too.
            if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                raise
        # A bookmark that 0.6.0 or earlier stored does not name its last acknowledged event. The member still refuses
        # a watch that would skip any change, but that may be the change of a position.
        if self.key == b"\0" or POSITIONS.startswith(self.key) or self.key.startswith(POSITIONS):
            return False
        try:
            next(api.stream("daymark.v1.Bookmarks/Watch", start={"start_revision": revision + 1, "peek": True, **own}))
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                raise
            return "has advanced beyond" in error.details()
        return False

    def list_keys(self, api: Api) -> None:
        """Handles the existing keys. Each page is current, so a compaction does no harm. The bookmark holds what changes."""
        key = self.key
        while True:
            page = api.call("etcdserverpb.KV/Range", key=key, range_end=self.range_end, limit=PAGE_KEYS)
            for pair in page.kvs:
                if not pair.key.startswith(POSITIONS):
                    handle("LIST", pair)
            if not page.more:
                return
            key = page.kvs[-1].key + b"\0"

    def watch(self, api: Api, bookmark: Any) -> None:
        start = {"name": self.name, "id": bookmark.id, "start_revision": bookmark.revision + 1, "fragment": True,
                 "progress_interval_ms": 3000}
        for response in api.stream("daymark.v1.Bookmarks/Watch", start=start):
            for event in response.events:
                if not event.kv.key.startswith(POSITIONS) and not self.position.has_handled(event.kv.mod_revision):
                    handle(event.EventType.Name(event.type), event.kv)
                    self.last_event = event
                    if event.type == event.PUT:
                        self.last_put_revision = event.kv.mod_revision
            if response.events and not response.fragment:
                if self.last_event and not self.position.has_handled(self.last_event.kv.mod_revision):
                    self.store(api, self.last_event.kv.mod_revision)
                api.call("daymark.v1.Bookmarks/Advance", name=self.name, id=bookmark.id, revision=response.header.revision)

    def store(self, api: Api, revision: int) -> None:
        """Moves the position past `revision`. That has to precede the acknowledgement."""
        if self.is_replaced(api):
            self.invalidate(api)
        while not self.position.has_handled(revision):
            self.position.write(api, self.position.bookmark_id, [revision, WHOLE])

    def is_replaced(self, api: Api) -> bool:
        """Whether the cluster lacks the last event that was handled, because it went back to a copy of its data."""
        if not (event := self.last_event):
            return False

        # Messages of different connections have different classes, and are never equal.
        def read(revision: int) -> list[bytes]:
            return [pair.SerializeToString() for pair in api.call("etcdserverpb.KV/Range", key=event.kv.key, revision=revision).kvs]

        try:
            found = read(event.kv.mod_revision)
            if event.type == event.PUT:
                return found != [event.kv.SerializeToString()]
            # One transaction may create a key and delete it.
            return bool(found) or (self.last_put_revision != event.kv.mod_revision and not read(event.kv.mod_revision - 1))
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise
            return "future revision" in error.details()

    def invalidate(self, api: Api) -> None:
        """Stores a position without a bookmark, so that all replicas report the loss until one recovers."""
        while self.position.bookmark_id:
            self.position.write(api, 0, [0, 0])
        raise LostError("the cluster has gone back to a copy of its data, which lacks events that were handled")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="of the bookmark")
    parser.add_argument("prefix")
    parser.add_argument("--endpoints", default="127.0.0.1:2379", metavar="HOST:PORT,...")
    parser.add_argument("--cacert", help="enables TLS")
    parser.add_argument("--cert")
    parser.add_argument("--key")
    parser.add_argument("--user", help="the password is read from ETCDCTL_PASSWORD")
    flags = parser.parse_args()
    members = [endpoint.rpartition(":") for endpoint in flags.endpoints.split(",")]
    if not all(host and "/" not in host and port.isdigit() for host, _, port in members):
        parser.error("each endpoint must be HOST:PORT")
    password = os.environ.get("ETCDCTL_PASSWORD") if flags.user else None
    if flags.user and password is None:
        parser.error("--user needs ETCDCTL_PASSWORD")
    consumer = Consumer(flags.name, flags.prefix.encode())
    for host, _, port in itertools.cycle(members):
        try:
            with etcd3.client(host, port, flags.cacert, flags.key, flags.cert, TIMEOUT_SECONDS, flags.user, password,
                              grpc_options=[("grpc.max_receive_message_length", -1)]) as client:
                consumer.consume(Api(client, flags.user, password))
        except LostError as error:
            print(f"events are lost: {error}; to begin again, run `daymark bookmark recover`", file=sys.stderr)
            sys.exit(EXIT_LOST)
        except grpc.RpcError as error:
            if not is_transient(error):
                sys.exit(error.details())
            print(f"retrying: {error.details()}", file=sys.stderr)
        time.sleep(1)


if __name__ == "__main__":
    main()
