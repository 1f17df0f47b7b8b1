"""A member whose memory the kernel limits serves lists that are larger than this limit: unpaginated lists of Pods, several at
once, and the list of Secrets with which a real kube-apiserver fills its cache. Checks their content, and prints the peak of
the member's anonymous memory. Needs root, and with cgroup v2 also systemd."""
import argparse
import concurrent.futures
import contextlib
import http
import json
import random
import tempfile
import time
from collections.abc import Callable, Sequence

from harness.bench.steady import BATCH, POD_BYTES, pod_text
from harness.fixtures import groups
from harness.fixtures.apiserver import KUBE_APISERVER, ApiServer, change_of, receive, request
from harness.fixtures.grpc_client import Connection, field
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark
from harness.fixtures.tls import Certificates
from harness.fixtures.waiting import polls

# The API server does not look here. It could not decode these values.
PODS = b"/pods/"
SECRETS = "/api/v1/namespaces/default/secrets"
SECRET_BYTES = 100_000
TEXT = pod_text(random.Random(1))


class LimitedMember(Server):
    """A member in a control group of its own, without swap."""

    def __init__(self, binary: str, root: str, limit_bytes: int, cleanup: contextlib.ExitStack) -> None:
        super().__init__("daymark", binary, root)
        self.launcher = groups.with_memory(cleanup, limit_bytes)
        self.threads = concurrent.futures.ThreadPoolExecutor(1000)
        cleanup.callback(self.kill)

    def measure(self, what: str, work: Callable[[], None], at_once: int = 1) -> None:
        begun, peak_kib = time.monotonic(), 0
        calls = [self.threads.submit(work) for _ in range(at_once)]
        while self.running().poll() is None and not all(call.done() for call in calls):
            # A process that is ending has no such line.
            with contextlib.suppress(StopIteration):
                peak_kib = max(peak_kib, self.status_number("RssAnon"))
            time.sleep(0.01)
        if self.running().poll() is not None:
            self.give_up(f"ended with {self.running().returncode} at {peak_kib >> 10} MiB")
        for call in calls:
            if error := call.exception():
                self.give_up(f"failed to {what}, at {peak_kib >> 10} MiB: {error!r}")
        print(f"{what}: {time.monotonic() - begun:.1f} s, peak {peak_kib >> 10} MiB", flush=True)

    def write(self, numbers: Sequence[int], pair: Callable[[int], tuple[bytes, bytes]], batch: int) -> None:
        with contextlib.closing(Connection(self.client, {})) as connection:
            for first in range(0, len(numbers), batch):
                puts = (field(1, key) + field(2, value) for key, value in map(pair, numbers[first:first + batch]))
                connection.call("KV/Txn", b"".join(field(2, field(2, put)) for put in puts))


def pod(number: int) -> tuple[bytes, bytes]:
    start = number * 7919 % (len(TEXT) - POD_BYTES)
    return PODS + b"namespace-%05d/pod-%08d" % (number // 100, number), TEXT[start:start + POD_BYTES]


def list_pods(member: Server, expected: bytes) -> None:
    """Compares the response, behind its header, with `expected` as it arrives."""
    head, received = b"", 0

    def compare(piece: bytes) -> None:
        nonlocal head, received
        # Five bytes of gRPC, and the tag and length of the header.
        head += piece[:7 - len(head)]
        at = received - 7 - sum(head[6:])
        assert expected.startswith(piece[max(0, -at):], max(0, at)), f"the list is wrong after {received} bytes"
        received += len(piece)

    with contextlib.closing(Connection(member.client, {})) as connection:
        connection.call("KV/Range", field(1, PODS) + field(2, PODS + b"~"), len(expected), compare)
    assert received == 5 + int.from_bytes(head[:5]) == 7 + head[6] + len(expected), "the list has a wrong length"


def check_pods(member: LimitedMember, count: int, crowds: Sequence[int]) -> None:
    order = random.Random(1).sample(range(count), count)
    member.measure(f"write {count:,} Pods", lambda: member.write(order, pod, BATCH))
    revisions = {number: 2 + at // BATCH for at, number in enumerate(order)}

    def encoded(number: int) -> bytes:
        (key, value), revision = pod(number), revisions[number]
        return field(2, field(1, key) + field(2, revision) + field(3, revision) + field(4, 1) + field(5, value))

    expected = b"".join([*map(encoded, range(count)), field(4, count)])
    for at_once in crowds:
        member.measure(f"list {len(expected) / 1e6:,.0f} MB, {at_once} at once", lambda: list_pods(member, expected), at_once)


def secret_data(number: int) -> bytes:
    return field(2, field(1, b"data-%06d" % number) + field(2, random.Random(number).randbytes(SECRET_BYTES)))


def secret(number: int) -> tuple[bytes, bytes]:
    """As an API server stores it. Writing through one would take most of the time."""
    name = b"secret-%06d" % number
    message = field(1, field(1, name) + field(3, b"default") + field(5, name)) + secret_data(number) + field(3, b"Opaque")
    return b"/registry/secrets/default/" + name, b"k8s\0" + field(1, field(1, b"v1") + field(2, b"Secret")) + field(2, message)


def list_and_watch(server: ApiServer, count: int) -> None:
    server.wait()
    # It reports that it is ready even without its cache, but refuses watches.
    if not any(server.serves(f"{SECRETS}?watch=1&fieldSelector=metadata.name=none") for _ in polls(pause=0.2)):
        server.give_up("cannot watch Secrets")
    with contextlib.closing(server.connect()) as connection, contextlib.closing(server.connect()) as watching:
        connection.request("GET", SECRETS, headers={"Accept": "application/vnd.kubernetes.protobuf"})
        response = connection.getresponse()
        listed, at = response.read(), 0
        assert response.status == http.HTTPStatus.OK, listed
        for number in range(count):
            at = listed.find(secret_data(number), at) + SECRET_BYTES
            assert at >= SECRET_BYTES, f"Secret {number} is missing or wrong"
        version = json.load(request(connection, "GET", f"{SECRETS}?limit=1"))["metadata"]["resourceVersion"]
        events = request(watching, "GET", f"{SECRETS}?watch=1&resourceVersion={version}")
        writes = (("ADDED", "POST", SECRETS, "new"), ("MODIFIED", "PUT", f"{SECRETS}/secret-000000", "secret-000000"))
        for kind, method, path, name in writes:
            written = json.load(request(connection, method, path, {"metadata": {"name": name}}))
            assert receive(events, 1) == [change_of(kind, written)], f"the watch lacks the event of {name}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", default=default_daymark())
    parser.add_argument("--limit-mib", type=int, default=256)
    parser.add_argument("--pods-mb", type=int, default=1000, help="0 leaves out the lists of Pods")
    parser.add_argument("--at-once", type=int, nargs="+", default=[3, 10], help="the numbers of concurrent lists")
    parser.add_argument("--secrets-mb", type=int, default=500, help="0 leaves out the API server")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="large-lists-") as directory, contextlib.ExitStack() as cleanup:
        member = LimitedMember(options.program, directory, options.limit_mib << 20, cleanup)
        member.start()
        if options.pods_mb:
            check_pods(member, options.pods_mb * 10**6 // POD_BYTES, options.at_once)
        if count := options.secrets_mb * 10**6 // SECRET_BYTES:
            member.measure(f"write {count:,} Secrets", lambda: member.write(range(count), secret, 10))
            server = ApiServer(KUBE_APISERVER, directory, [member], Certificates(directory))
            cleanup.callback(server.kill)
            server.spawn([])
            member.measure("list and watch them with kube-apiserver", lambda: list_and_watch(server, count))


if __name__ == "__main__":
    main()
