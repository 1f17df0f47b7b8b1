"""Tests consume.py against the empty member at DAYMARK_TEST_ENDPOINT. `./test.sh --long clients` runs it."""
import os
import unittest
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import consume
import etcd3


class StopError(Exception):
    pass


class ConsumeTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = etcd3.client(*os.environ["DAYMARK_TEST_ENDPOINT"].removeprefix("http://").split(":"))
        self.addCleanup(self.client.close)
        self.api = consume.Api(self.client)

    def handled(self, name: str, after_each: Callable[[], object] = lambda: None) -> list[str]:
        """Consumes the prefix `name`, up to a put that follows the list."""
        seen = []

        def handle(kind: str, pair: Any) -> None:
            if pair.key.decode() == name:
                raise StopError
            seen.append(f"{kind} {pair.key.decode()}")
            self.client.put(name, "")
            after_each()

        with patch("consume.handle", handle), patch("consume.PAGE_KEYS", 1), self.assertRaises(StopError):
            consume.Consumer(name, name.encode()).consume(self.api)
        return seen

    def test_a_new_bookmark_keeps_its_events(self) -> None:
        self.client.put("a1", "")
        self.client.put("a2", "")
        self.api.call("daymark.v1.Bookmarks/Create", name="a", key=b"a", range_end=b"b")
        self.client.delete("a1")
        self.assertEqual(self.handled("a"), ["LIST a2", "DELETE a1"])

    def test_a_list_survives_a_compaction(self) -> None:
        self.client.put("b1", "")
        self.client.put("b2", "")
        seen = self.handled("b", lambda: self.client.compact(self.client.put("other", "").header.revision))
        self.assertEqual(seen, ["LIST b1", "LIST b2"])

    def test_a_bookmark_keeps_its_options(self) -> None:
        self.client.put("c1", "")
        self.api.call("daymark.v1.Bookmarks/Create", name="c", key=b"c", range_end=b"d", prev_kv=True, max_lag={"seconds": 900})
        self.handled("c")
        self.assertEqual(self.api.call("daymark.v1.Bookmarks/List", name="c").bookmarks[0].max_lag.seconds, 900)

    def test_another_history_is_recognised(self) -> None:
        self.api.call("daymark.v1.Bookmarks/Create", name="d", key=b"d")
        self.client.put("d", "ours")
        event = next(event for response in self.api.stream("daymark.v1.Bookmarks/Watch", start={"name": "d"}) for event in response.events)
        consumer = consume.Consumer("d", b"d")
        consumer.last_event = event
        self.assertFalse(consumer.is_replaced(consume.Api(self.client)))
        event.kv.value = b"another"
        self.assertTrue(consumer.is_replaced(self.api))

    def test_a_loss_between_two_runs_is_reported(self) -> None:
        def advance(name: str) -> None:
            self.api.call("daymark.v1.Bookmarks/Advance", name=name, revision=self.client.delete(name + "1", return_response=True).header.revision)

        for name, touch in (("e", advance), ("f", lambda name: self.api.call("daymark.v1.Bookmarks/Delete", name=name))):
            self.client.put(name + "1", "")
            self.handled(name)
            touch(name)
            with self.assertRaises(consume.LostError):
                consume.Consumer(name, name.encode()).consume(self.api)

    def test_a_loss_after_a_failed_list_is_reported(self) -> None:
        self.client.put("g1", "")
        with patch("consume.handle", side_effect=StopError), self.assertRaises(StopError):
            consume.Consumer("g", b"g").consume(self.api)
        self.api.call("daymark.v1.Bookmarks/Advance", name="g", revision=self.client.put("g2", "").header.revision)
        with patch("consume.handle", side_effect=StopError), self.assertRaises(consume.LostError):
            consume.Consumer("g", b"g").consume(self.api)

    def test_a_refused_token_is_renewed(self) -> None:
        self.api.call("etcdserverpb.Auth/UserAdd", name="root", password="secret")
        self.api.call("etcdserverpb.Auth/UserGrantRole", user="root", role="root")
        self.client.metadata = (("token", "expired.1"),)
        root = consume.Api(self.client, "root", "secret")
        self.api.call("etcdserverpb.Auth/AuthEnable")
        root.call("etcdserverpb.Auth/AuthDisable")


if __name__ == "__main__":
    unittest.main()
