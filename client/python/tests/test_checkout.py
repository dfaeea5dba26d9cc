"""The example checkout, interrupted before each of its requests."""

import itertools
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

import checkout
from harness import DevCluster
from quorate_client import Client
from quorate_client._call import call


class Crash(Exception):
    pass


def crash() -> None:
    raise Crash


class Purchase:
    """An order for two each of two new products."""

    def __init__(self, db: Client, stock: list[int]) -> None:
        self.db, self.id, self.initial_stock = db, uuid.uuid4().hex, stock
        self.cart = {f"{self.id}/milk": 2, f"{self.id}/tea": 2}
        self.outcomes: set[bool] = set()
        for product, available in zip(self.cart, stock, strict=True):
            db.put("stock", product, {"available": available, "reservations": {}})

    def check_out(self) -> None:
        self.outcomes.add(checkout.check_out(self.db, self.id, self.cart))

    def cancel(self) -> None:
        self.outcomes.add(not checkout.cancel(self.db, self.id))

    def check_out_interrupted(self, interruptions: dict[int, Callable[[], None]]) -> bool:
        """Runs each function before the request with its number. Returns False if none was reached."""
        numbers = itertools.count()

        def intercept(*arguments: Any) -> Any:
            with patch("quorate_client._keys.call", call):
                interruptions.get(next(numbers), lambda: None)()
            return call(*arguments)

        with patch("quorate_client._keys.call", intercept), suppress(Crash):
            self.check_out()
        return next(numbers) > min(interruptions)

    def assert_sold(self, orders: int) -> None:
        expected = [{"available": it - 2 * orders, "reservations": {}} for it in self.initial_stock]
        assert [self.db.get("stock", product).document for product in self.cart] == expected


@pytest.fixture(autouse=True)
def buckets(db: Client) -> None:
    checkout.install(db)


@pytest.mark.parametrize("tea", [5, 1], ids=["in stock", "sold out"])
@pytest.mark.parametrize("recovery", ["check_out", "cancel"])
@pytest.mark.parametrize("fault", ["crash", "pause", "late request"])
def test_checkout_keeps_stock_exact_when_interrupted_at_each_step(
    db: Client, fault: str, recovery: str, tea: int
) -> None:
    for step in itertools.count():
        purchase = Purchase(db, [5, tea])
        recover = getattr(purchase, recovery)
        interruptions = {
            "crash": {step: crash},
            "pause": {step: recover},
            # The last request of a crashed process arrives after another process has finished the order.
            "late request": {step: recover, step + 1: crash},
        }[fault]
        if not purchase.check_out_interrupted(interruptions):
            break
        if fault == "crash":
            recover()
        (is_confirmed,) = purchase.outcomes
        if recovery == "check_out" or tea < 2:
            assert is_confirmed == (tea >= 2)
        purchase.assert_sold(int(is_confirmed))
    assert step > 10, "the requests were not intercepted"


def test_late_checkout_retry_with_changed_cart_buys_nothing_more(db: Client) -> None:
    purchase = Purchase(db, [9, 9])
    purchase.check_out()
    assert checkout.check_out(db, f"{purchase.id}/other", purchase.cart)
    assert checkout.check_out(db, purchase.id, dict.fromkeys(purchase.cart, 3))
    purchase.assert_sold(2)


def test_concurrent_checkouts_do_not_oversell(dev: DevCluster, db: Client) -> None:
    purchase = Purchase(db, [100, 7])

    def buy(attempt: int) -> bool:
        # Each order is submitted twice, through different nodes.
        with dev.client(dev.nodes[attempt % 3]) as buyer:
            return checkout.check_out(buyer, f"{purchase.id}/{attempt // 2}", purchase.cart)

    with ThreadPoolExecutor(12) as pool:
        confirmed = list(pool.map(buy, range(12)))
    assert confirmed[::2] == confirmed[1::2] and sum(confirmed[::2]) == 3
    purchase.assert_sold(3)
