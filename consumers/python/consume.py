#!/usr/bin/env python3
"""Prints the keys of a prefix and then each change, at least once across restarts and compactions. Replace `handle` with
your own code. The bookmark calls use the connection and the credentials of the `etcd3` package."""
import argparse
import itertools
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
# Without this, a member that is cut off from the others keeps reporting that nothing has changed.
HAS_LEADER = ("hasleader", "true")
# The last one is an expired token. A wrong password has another code.
TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED,
             grpc.StatusCode.UNAUTHENTICATED}


def handle(kind: str, pair: Any) -> None:
    """`kind` is LIST, PUT or DELETE. If this raises an exception, the next start gets the event again."""
    print(kind, pair.key.decode(errors="replace"), pair.value.decode(errors="replace"), flush=True)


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


def list_keys(api: Api, key: bytes, range_end: bytes) -> None:
    """Handles the existing keys. Each page is current, so a compaction does no harm. The bookmark holds what changes."""
    while True:
        page = api.call("etcdserverpb.KV/Range", key=key, range_end=range_end, limit=PAGE_KEYS)
        for pair in page.kvs:
            handle("LIST", pair)
        if not page.more:
            return
        key = page.kvs[-1].key + b"\0"


def is_replaced(api: Api, event: Any) -> bool:
    """Whether the cluster has another history than the last event of a revision, because it went back to a copy of its data."""
    try:
        found = api.call("etcdserverpb.KV/Range", key=event.kv.key, revision=event.kv.mod_revision)
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.OUT_OF_RANGE:
            raise
        return "future revision" in error.details()
    return list(found.kvs) != ([event.kv] if event.type == event.PUT else [])


def consume(api: Api, name: str, prefix: bytes) -> None:
    key = prefix or b"\0"
    range_end = etcd3.utils.increment_last_byte(prefix) if prefix else b"\0"
    # Create replaces the options of an existing bookmark, so they are passed again.
    options = next(({"prev_kv": found.prev_kv, "lease": found.lease, "max_lag": found.max_lag}
                    for found in api.call("daymark.v1.Bookmarks/List").bookmarks if found.name == name), {})
    bookmark = api.call("daymark.v1.Bookmarks/Create", name=name, key=key, range_end=range_end, **options).bookmark
    own = {"name": name, "id": bookmark.id}
    if bookmark.state == bookmark.NEW:
        print("listing all keys: the bookmark is new, or was lost with its events", file=sys.stderr)
        list_keys(api, key, range_end)
        # A later revision would drop events, such as the deletion of a key that an interrupted list has handled.
        api.call("daymark.v1.Bookmarks/Advance", revision=bookmark.revision, **own)
    for response in api.stream("daymark.v1.Bookmarks/Watch", start={**own, "fragment": True, "progress_interval_ms": 3000}):
        for event in response.events:
            handle(event.EventType.Name(event.type), event.kv)
        if response.events and not response.fragment:
            if is_replaced(api, response.events[-1]):
                return
            api.call("daymark.v1.Bookmarks/Advance", revision=response.header.revision, **own)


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
    for host, _, port in itertools.cycle(members):
        try:
            with etcd3.client(host, port, flags.cacert, flags.key, flags.cert, TIMEOUT_SECONDS, flags.user, password,
                              grpc_options=[("grpc.max_receive_message_length", -1)]) as client:
                consume(Api(client, flags.user, password), flags.name, flags.prefix.encode())
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                sys.exit(error.details())
            print(f"retrying: {error.details()}", file=sys.stderr)
        time.sleep(1)


if __name__ == "__main__":
    main()
