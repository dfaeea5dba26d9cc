"""A checkout that keeps stock exact without transactions, despite crashes and late retries.

It needs two strong buckets:

    stock       product:  {"available": 8, "reservations": {"order-17": 2}}
    checkouts   order id: {"cart": {"tea": 2}, "state": "pending", "confirmed" or "cancelled"}

After any error or crash, call `check_out` again with the same order id, or call `cancel`.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from quorate_client import Client, Conflict

Document = dict[str, Any]


class CannotReserve(Exception):
    """The product is sold out, or another attempt has already decided the order."""


def install(db: Client) -> None:
    db.put_bucket("stock", mode="strong")
    db.put_bucket("checkouts", mode="strong")


def check_out(db: Client, order_id: str, cart: dict[str, int]) -> bool:
    """Buys the whole cart or nothing, and returns whether the order is confirmed."""
    if any(quantity < 1 for quantity in cart.values()):
        raise ValueError("quantities must be positive")
    _create(db, order_id, cart, "pending")
    try:
        # Use the stored cart, because the customer may have changed theirs since the first attempt.
        for product, quantity in _read_order(db, order_id)["cart"].items():
            _reserve(db, order_id, product, quantity)
    except CannotReserve:
        return _finish(db, order_id, "cancelled") == "confirmed"
    return _finish(db, order_id, "confirmed") == "confirmed"


def cancel(db: Client, order_id: str) -> bool:
    """Cancels an order unless it is confirmed, and returns whether it is cancelled.

    A periodic job should call this for ids that stay in a product's `reservations`.
    """
    _create(db, order_id, {}, "cancelled")
    return _finish(db, order_id, "cancelled") == "cancelled"


def _create(db: Client, order_id: str, cart: dict[str, int], state: str) -> None:
    with suppress(Conflict):
        db.put("checkouts", order_id, {"cart": cart, "state": state}, if_absent=True)


def _read_order(db: Client, order_id: str) -> Document:
    return db.get("checkouts", order_id).document or {}


def _reserve(db: Client, order_id: str, product: str, quantity: int) -> None:
    def reserve(stock: Document) -> None:
        if order_id in stock["reservations"]:
            return
        # Read the order AFTER the stock. If the order is settled after this check, the stock's version
        # changes, so this write fails however late it arrives.
        if stock["available"] < quantity or _read_order(db, order_id)["state"] != "pending":
            raise CannotReserve
        stock["available"] -= quantity
        stock["reservations"][order_id] = quantity

    _change_stock(db, product, reserve)


def _finish(db: Client, order_id: str, state: str) -> str:
    """Decides a pending order, settles its reservations, and returns its final state."""

    def decide(order: Document) -> None:
        if order["state"] == "pending":
            order["state"] = state

    db.edit("checkouts", order_id, decide)
    order = _read_order(db, order_id)

    def settle(stock: Document) -> None:
        quantity = stock["reservations"].pop(order_id, 0)
        if order["state"] == "cancelled":
            stock["available"] += quantity

    for product in order["cart"]:
        _change_stock(db, product, settle)
    return str(order["state"])


def _change_stock(db: Client, product: str, change: Callable[[Document], None]) -> None:
    """A compare-and-swap loop. It writes a new version even if nothing changes, which fences late writes."""

    def apply(values: list[bytes]) -> str:
        stock = {"available": 0, "reservations": {}} | (json.loads(values[0]) if values else {})
        change(stock)
        return json.dumps(stock)

    db.update("stock", product, apply)
