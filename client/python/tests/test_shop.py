"""The example shop, on a cluster of its own."""

from collections.abc import Iterator

import pytest

import shop
from harness import DevCluster
from quorate_client import Unavailable
from shop import Shop


@pytest.fixture(scope="module")
def dev() -> Iterator[DevCluster]:
    with DevCluster(nodes=3) as dev:
        yield dev


def test_shop_orders_and_likes_survive_network_partition(dev: DevCluster) -> None:
    db = dev.client(*dev.nodes[:2])
    shop.install(db)
    west, east = Shop(db), Shop(dev.client(dev.nodes[2]), quorum=1)
    placed: dict[str, dict[str, int]] = {}

    def buy(side: Shop, session: str, product: str, quantity: int) -> None:
        side.set_quantity(session, product, quantity)
        placed[side.check_out(session)] = {product: quantity}
        side.like("tea")

    west.register("Anna", "anna@example.org")
    anna = west.log_in("anna@example.org")
    buy(west, anna, "tea", 1)
    shop.work(db, until_current=True)
    dev.wait_until_settled()

    dev.dev("cut n3")
    again = east.log_in("anna@example.org")
    for quantity in range(1, 4):
        buy(west, anna, "tea", quantity)
        buy(east, again, "milk", quantity)
    west.change_profile(anna, city="Oslo", name=None)
    east.change_profile(again, phone="555")
    west.set_quantity(anna, "jam", 1)
    east.set_quantity(anna, "rice", 2)
    assert (west.likes("tea"), east.likes("tea")) == (4, 4), "each side knows only its own"
    shop.work(db, until_current=True)
    with pytest.raises(Unavailable), dev.client(dev.nodes[2], timeout=1).lock("jobs", "nightly", wait=0):
        pass

    dev.dev("heal")
    dev.wait_until_settled()
    for side in (west, east):
        assert side.orders(again) == sorted(placed.items(), reverse=True)
        assert side.likes("tea") == len(placed) == 7
        assert side.cart(anna) == {"jam": 1, "rice": 2}
        assert side.profile(anna) == {"email": "anna@example.org", "city": "Oslo", "phone": "555"}
    shop.work(db, until_current=True)
    reports = [shop.report(db, day) for day in {number[:10] for number in placed}]
    assert [sum(report.get(product, 0) for report in reports) for product in ("tea", "milk")] == [7, 6]
    west.log_out(anna)
    with pytest.raises(PermissionError):
        west.cart(anna)


def test_shop_example_runs(dev: DevCluster, capsys: pytest.CaptureFixture[str]) -> None:
    shop.main(dev.token, *dev.nodes)
    printed = capsys.readouterr().out
    assert "cart: {'milk': 1, 'tea': 2}" in printed and "sold today: {" in printed
