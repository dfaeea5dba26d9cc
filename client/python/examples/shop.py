"""A shop that needs no other database. Against `quorate dev`:

    python client/python/examples/shop.py "$(cat quorate-dev/http.token)" http://127.0.0.1:8400

For https:// addresses, set SHOP_CA to the path of the cluster's ca.pem.
Profiles, carts, likes and sessions keep working on both sides of a network partition, and merge afterwards.
Logging in and listing orders are queries, which need `quorum` replicas. The worker and the nightly report
need a majority. This shop has unlimited stock; checkout.py shows how to keep stock exact.
"""

import json
import os
import secrets
import sys
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime

from quorate_client import Client

SESSION_SECONDS = 30 * 60


def install(db: Client) -> None:
    """Creates the buckets. Safe to run again."""
    db.put_bucket("users", mode="document")
    db.put_index("users", "by-email", "/email")
    db.put_bucket("sessions", ttl=SESSION_SECONDS)
    db.put_bucket("carts", mode="document")  # user: {product: quantity}
    db.put_bucket("orders", sorted=True, feed=24 * 3600)  # user, time: the products
    db.put_bucket("likes", mode="counter")
    db.put_bucket("sales", mode="lww", sorted=True)  # day, order: the products
    db.put_bucket("jobs", mode="strong")  # locks, the worker's cursor, reports


@dataclass
class Shop:
    db: Client
    quorum: int = 2
    """The read and write quorum. With 1, even an isolated node keeps serving customers."""

    def register(self, name: str, email: str) -> str:
        user = secrets.token_hex(8)
        self.db.patch("users", user, {"name": name, "email": email}, w=self.quorum)
        return user

    def log_in(self, email: str) -> str:
        """Returns a new session id. A real shop would email it as a link."""
        for user in self.db.find("users", "by-email", email, limit=1, r=self.quorum):
            session = secrets.token_urlsafe()
            self.db.put("sessions", session, user.key, w=self.quorum)
            return session
        raise PermissionError(f"nobody has the address {email}")

    def log_out(self, session: str) -> None:
        # A concurrent request could undo a delete. An empty sibling survives, and marks the logout.
        self.db.put("sessions", session, "", ttl=30 * 24 * 3600, w=self.quorum)

    def user(self, session: str) -> str:
        """Returns the session's user, and extends the session."""
        got = self.db.get("sessions", session, r=self.quorum)
        if not got.values or not all(got.values):
            raise PermissionError("please log in")
        # A put restarts the bucket's TTL. So would `renew`, but that fails on an isolated node.
        self.db.put("sessions", session, got.values[0], context=got.context, w=self.quorum)
        return got.values[0].decode()

    def change_profile(self, session: str, **fields: str | None) -> None:
        """Sets these fields, and removes those that are None."""
        self.db.patch("users", self.user(session), fields, w=self.quorum)

    def profile(self, session: str) -> dict[str, str]:
        return self.db.get("users", self.user(session), r=self.quorum).document or {}

    def set_quantity(self, session: str, product: str, quantity: int) -> None:
        """Puts a product into the cart, or removes it if the quantity is 0."""
        self.db.patch("carts", self.user(session), {product: quantity or None}, w=self.quorum)

    def cart(self, session: str) -> dict[str, int]:
        return self.db.get("carts", self.user(session), r=self.quorum).document or {}

    def check_out(self, session: str) -> str:
        """Turns the cart into an order, and returns the order's number."""
        user = self.user(session)
        cart = self.db.get("carts", user, r=self.quorum)
        if not cart.document:
            raise ValueError("the cart is empty")
        # Order numbers sort by time. The random suffix distinguishes simultaneous orders.
        number = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}/{secrets.token_hex(4)}"
        # The order comes first: a crash here leaves a full cart, but loses no order.
        self.db.put("orders", user, cart.document, sort=number, w=self.quorum)
        # The context limits the delete to what was ordered. Concurrent changes remain.
        self.db.delete("carts", user, context=cart.context, w=self.quorum)
        return number

    def orders(self, session: str, limit: int = 20) -> list[tuple[str, dict[str, int]]]:
        """Returns the newest orders first."""
        orders = self.db.items("orders", self.user(session), reverse=True, limit=limit, r=self.quorum)
        return [(order.sort, json.loads(order.values[0])) for order in orders]

    def like(self, product: str) -> None:
        self.db.increment("likes", product, w=self.quorum)

    def likes(self, product: str) -> int:
        return self.db.counter("likes", product, r=self.quorum)


def work(db: Client, *, until_current: bool = False) -> None:
    """Copies each order into its day's sales. A redelivered order just overwrites its own copy."""
    saved = db.get("jobs", "cursor").value
    for page in db.feed("orders", cursor=saved, until_current=until_current):
        for order in page.changes:
            if order.values:
                db.put("sales", order.sort[:10], order.values[0], sort=order.sort)
        db.put("jobs", "cursor", page.cursor)


def report(db: Client, day: str) -> dict[str, int]:
    """Totals the sales of a day. Every server may start this job: the lock admits one at a time."""
    with db.lock("jobs", "nightly") as lock:
        sold: Counter[str] = Counter()
        for sale in db.items("sales", day):
            sold.update(json.loads(sale.values[0]))
        # A holder that was paused beyond its lease must not overwrite the report of a later one.
        last = db.get("jobs", f"report/{day}")
        if not last.document or last.document["token"] < lock.token:
            db.patch("jobs", f"report/{day}", {"token": lock.token, "sold": sold}, if_match=last)
    return dict(sold)


def main(token: str, *nodes: str) -> None:
    with Client(nodes or "http://127.0.0.1:8400", token=token, ca=os.environ.get("SHOP_CA")) as db:
        install(db)
        shop = Shop(db)
        email = f"anna-{secrets.token_hex(2)}@example.org"
        shop.register("Anna", email)
        session = shop.log_in(email)
        shop.change_profile(session, city="Oslo")
        print("profile:", shop.profile(session))
        shop.set_quantity(session, "tea", 2)
        shop.set_quantity(session, "milk", 1)
        print("cart:", shop.cart(session))
        number = shop.check_out(session)
        print("orders:", shop.orders(session))
        shop.like("tea")
        print("likes of tea:", shop.likes("tea"))
        work(db, until_current=True)
        print("sold today:", report(db, number[:10]))


if __name__ == "__main__":
    main(*sys.argv[1:]) if sys.argv[1:] else sys.exit(__doc__)
