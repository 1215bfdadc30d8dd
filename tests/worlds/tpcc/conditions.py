"""The standard's consistency conditions 1 to 10 and 12. The eleventh holds only before the first delivery."""

from collections import Counter, defaultdict

from tests.worlds.tpcc.data import SCHEMA


def _sums(records, by, of=None):
    """Return the sums of a field, or the counts, by some other fields."""
    totals, fields = Counter(), by.split()
    for each in records:
        totals[tuple(map(each.get, fields))] += each[of] if of else 1
    return totals


def _numbers_by_district(orders):
    numbers = defaultdict(list)
    for each in orders:
        numbers[each["w"], each["d"]].append(each["o"])
    return numbers


def violations(store, size, done):
    """Return the conditions that do not hold. `done`: the sum of `Terminal.done` of all callers, which have ended."""
    warehouses = range(1, size.warehouses + 1)
    rows = {name: [each for w in warehouses for each in store.rows_of(name, w)] for name in SCHEMA if name != "item"}
    lines, history = rows["line"], rows["history"]
    orders = {(each["w"], each["d"], each["o"]): each for each in rows["orders"]}
    customers = {(each["w"], each["d"], each["c"]): each for each in rows["customer"]}

    def order_of(line):
        return orders.get((line["w"], line["d"], line["o"]), {})

    numbers, undelivered = _numbers_by_district(rows["orders"]), _numbers_by_district(rows["undelivered"])
    next_order = _sums(rows["next_order"], "w d", "value")
    income = _sums(rows["warehouse_income"], "w", "value")
    owed = _sums([line | {"c": order_of(line).get("c")} for line in lines if line["delivered"]], "w d c", "amount")
    paid = _sums(history, "cw cd c", "amount")
    new_lines = [line for line in lines if line["o"] > size.customers]
    conditions = {
        1: income == _sums(rows["district_income"], "w", "value"),
        2: all(max(found) == next_order[at] - 1 for at, found in [*numbers.items(), *undelivered.items()]),
        3: all(max(found) - min(found) + 1 == len(found) for found in undelivered.values()),
        4: _sums(rows["orders"], "w d", "lines") == _sums(lines, "w d"),
        5: {at for at, order in orders.items() if not order["carrier"]} == {*_sums(rows["undelivered"], "w d o")},
        6: _sums(rows["orders"], "w d o", "lines") == _sums(lines, "w d o"),
        7: all(bool(line["delivered"]) == bool(order_of(line).get("carrier")) for line in lines),
        8: income == _sums(history, "w", "amount"),
        9: _sums(rows["district_income"], "w d", "value") == _sums(history, "w d", "amount"),
        10: all(each["balance"] == owed[at] - paid[at] for at, each in customers.items()),
        12: all(each["balance"] + each["paid"] == owed[at] for at, each in customers.items()),
        "stock": _sums(rows["stock"], "w i", "sold") == _sums(new_lines, "sw i", "quantity"),
        "each order once": len(orders) - len(customers) == done["new_order"],
        "each payment once": len(history) - len(customers) == done["payment"],
        "each delivery once": sum(each["deliveries"] for each in customers.values()) == done["delivery"],
    }
    return [name for name, holds in conditions.items() if not holds]
