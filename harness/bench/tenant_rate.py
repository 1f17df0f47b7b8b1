"""Starts a second kube-apiserver on a large tenant that has a rate, and counts the calls that fail at the first one meanwhile:
its check of the store, and the renewal of a Lease. Exits with 1 if any does.

`tests/tools/install.sh api-server` installs kube-apiserver."""
import argparse
import base64
import contextlib
import http.client
import json
import random
import signal
import sys
import tempfile
import threading
import time

from harness.fixtures.apiserver import CONFIG_MAPS, KUBE_APISERVER, ApiServer, request
from harness.fixtures.members import clean_up_at_sigterm, default_daymark, machine
from harness.fixtures.tls import Certificates, start_host

OBJECT_BYTES = 100_000
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
# Kubernetes' controllers give the renewal of their Lease this long.
ANSWER_SECONDS_MAX = 5
# The caches of an API server are still being filled when it is ready.
SECONDS_AFTER_START = 40


def fill(api: ApiServer, megabytes: int) -> None:
    with contextlib.closing(api.connect()) as connection:
        request(connection, "POST", LEASES, {"metadata": {"name": "controller"}}).read()
        for number in range(megabytes * 1_000_000 // OBJECT_BYTES):
            data = {"value": base64.b64encode(random.randbytes(OBJECT_BYTES * 3 // 4)).decode()}
            request(connection, "POST", CONFIG_MAPS, {"metadata": {"name": f"large-{number}"}, "data": data}).read()


def probe(api: ApiServer, ended: threading.Event, calls: list[tuple[float, bool]]) -> None:
    """Notes the time of each call, and whether it has succeeded."""
    while not ended.wait(0.2):
        renewal = json.dumps({"spec": {"holderIdentity": str(len(calls))}})
        for method, path, body in (("GET", "/readyz/etcd", None), ("PATCH", f"{LEASES}/controller", renewal)):
            began, is_ok = time.monotonic(), False
            with contextlib.closing(api.connect()) as connection, contextlib.suppress(OSError):
                connection.request(method, path, body, {"Content-Type": "application/merge-patch+json"})
                is_ok = connection.getresponse().status == http.HTTPStatus.OK
            seconds = time.monotonic() - began
            calls.append((seconds, is_ok and seconds < ANSWER_SECONDS_MAX))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--kube-apiserver", metavar="FILE", default=KUBE_APISERVER)
    parser.add_argument("--megabytes", type=int, default=250, help="the size of the tenant (default: 250)")
    parser.add_argument("--rate", type=int, default=500, help="its requests a second (default: 500)")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with contextlib.ExitStack() as cleanup:
        certificates = Certificates(cleanup.enter_context(tempfile.TemporaryDirectory()))
        host = start_host(options.daymark, "host", 1, certificates, cleanup)
        host.daymark("tenant", "create", "blue", "--client-name", "api-server")
        first, second = (ApiServer(options.kube_apiserver, certificates.directory, host.members, certificates, name)
                         for name in ("first", "second"))
        for api in (first, second):
            cleanup.callback(api.stop, signal.SIGKILL)
        first.start()
        fill(first, options.megabytes)
        host.daymark("tenant", "update", "blue", "--requests-per-second", str(options.rate))
        calls: list[tuple[float, bool]] = []
        ended = threading.Event()
        probing = threading.Thread(target=probe, args=[first, ended, calls], daemon=True)
        probing.start()
        seconds = second.start()
        time.sleep(SECONDS_AFTER_START)
        ended.set()
        probing.join()
    failed = sum(not is_ok for _, is_ok in calls)
    print(f"{machine()}\nthe second API server is ready after {seconds:.1f} s\n"
          f"calls of the first: {len(calls)}, failed: {failed}, the slowest: {max(calls)[0]:.2f} s")
    if failed:
        sys.exit("no call may fail")


if __name__ == "__main__":
    main()
