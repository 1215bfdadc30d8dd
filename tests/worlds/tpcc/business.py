"""The five transactions. `rows` is a layout of layouts.py. Their assertions hold in every attempt."""

from collections import Counter

from tests.worlds.tpcc.data import RECENT_ORDERS, UnknownItem, district_text, middle, row


def new_order(rows, w, d, c, wanted):
    *_, o = rows.get_many([("warehouse", w), ("district", w, d), ("customer", w, d, c), ("next_order", w, d)])
    found = rows.get_many([("item", i) for i, _, _ in wanted] + [("stock", sw, i) for i, sw, _ in wanted])
    if None in found:
        raise UnknownItem
    items, stocks, lines = found[: len(wanted)], found[len(wanted) :], []
    for n, ((i, sw, quantity), item, stock) in enumerate(zip(wanted, items, stocks, strict=True), 1):
        left = stock["quantity"] - quantity
        stock["quantity"] = left if left >= 10 else left + 91
        stock["sold"] += quantity
        stock["sales"] += 1
        stock["remote"] += sw != w
        amount, text = quantity * item["price"], district_text(stock["text"], d)
        lines.append(row("line", w, d, o, n, i, sw, quantity, amount, 0, text))
    rows.add(("next_order", w, d), 1)
    rows.insert("orders", [row("orders", w, d, o, c, 0, len(wanted))])
    rows.insert("undelivered", [row("undelivered", w, d, o)])
    rows.insert("line", lines)
    rows.update("stock", stocks)


def _customer_number(rows, w, d, who):
    return middle(rows.named(w, d, who)) if isinstance(who, str) else who


def payment(rows, w, d, cw, cd, who, amount, number):
    c = _customer_number(rows, cw, cd, who)
    warehouse, district, customer = rows.get_many([("warehouse", w), ("district", w, d), ("customer", cw, cd, c)])
    rows.add(("warehouse_income", w), amount)
    rows.add(("district_income", w, d), amount, home=True)
    customer["balance"] -= amount
    customer["paid"] += amount
    customer["payments"] += 1
    if customer["bad"]:
        customer["data"] = f"{c} {cd} {cw} {d} {w} {amount} {customer['data']}"[:500]
    rows.update("customer", [customer])
    text = warehouse["text"][:10] + district["text"][:10]
    rows.insert("history", [row("history", w, d, number, cw, cd, c, amount, text)])


def order_status(rows, w, d, who):
    c = _customer_number(rows, w, d, who)
    o = rows.last_order(w, d, c)
    _, order = rows.get_many([("customer", w, d, c), ("orders", w, d, o)])
    lines = rows.lines(w, d, o, o + 1)
    assert [bool(line["delivered"]) for line in lines] == [bool(order["carrier"])] * order["lines"]


def delivery(rows, w, carrier):
    """Deliver the oldest order of each district, and return their number."""
    orders = rows.get_many([("orders", w, each["d"], each["o"]) for each in rows.oldest_undelivered(w)])
    line_ids = [("line", w, order["d"], order["o"], n + 1) for order in orders for n in range(order["lines"])]
    found = rows.get_many(line_ids + [("customer", w, order["d"], order["c"]) for order in orders])
    lines, customers, amounts = found[: len(line_ids)], found[len(line_ids) :], Counter()
    for line in lines:
        assert not line["delivered"]
        line["delivered"] = 1
        amounts[line["d"]] += line["amount"]
    for order, customer in zip(orders, customers, strict=True):
        assert not order["carrier"]
        order["carrier"] = carrier
        customer["balance"] += amounts[order["d"]]
        customer["deliveries"] += 1
        rows.delete("undelivered", w, order["d"], order["o"])
    rows.update("line", lines)
    rows.update("orders", orders)
    rows.update("customer", customers)
    return len(orders)


def stock_level(rows, w, d, threshold):
    [o] = rows.get_many([("next_order", w, d)])
    lines = rows.lines(w, d, o - RECENT_ORDERS, o)
    assert len({line["o"] for line in lines}) == RECENT_ORDERS
    stocks = rows.get_many([("stock", w, i) for i in {line["i"] for line in lines}])
    return sum(stock["quantity"] < threshold for stock in stocks)
