"""One table, written with models that change in any order. It judges by the stored JSON alone."""

import json
from collections import Counter
from itertools import count

from tests.releases.layers.programs import TODAY

FIELDS = "invoice", "fax", "coupon"
LINE_FIELDS = "note", "color"
PATHS = *FIELDS, *(f"lines.{name}" for name in LINE_FIELDS)
STATES = "open", "paid", "sent"
RECORDS = 4


def draw_model(rng):
    """Return the fields of a record type and of its lines, and whether those forbid others. `options`: of `Table`."""
    return {
        "fields": [name for name in FIELDS if rng.random() < 0.5],
        "line_fields": [name for name in LINE_FIELDS if rng.random() < 0.5],
        "has_default": rng.random() < 0.5,
        "forbids": rng.random() < 0.15,
        "options": {},
    }


def paths_of(model):
    return {"state", "lines.count", *model["fields"], *(f"lines.{name}" for name in model["line_fields"])}


def facts_in(record):
    """Return the values of a record by path and by the sku of their line, which is never used twice."""
    facts = {(name, None): value for name, value in record.items() if name not in ("id", "lines")}
    for line in record.get("lines", ()):
        facts |= {(f"lines.{name}", line["sku"]): value for name, value in line.items() if name != "sku"}
    return facts


class TableModel:
    def __init__(self, db, programs, rng):
        self._db = db
        self._programs = programs
        self._rng = rng
        self._models = [draw_model(rng)]
        self._texts = (f"text-{number}" for number in count())
        self.seen = Counter()
        """How often each rule has decided about a field or a call."""
        programs["0.4.0"].call("table_put", model=self._models[0], record={"id": 0, "state": "open"})  # in format 1

    def step(self):
        rng = self._rng
        if rng.random() < 0.2:
            self._models.append(draw_model(rng))
        name = rng.choices(["0.4.0", "0.5.0", TODAY], weights=[1, 2, 7])[0]
        model = rng.choice(self._models[-6:])
        if name == TODAY and rng.random() < 0.15:
            removed = [path for path in PATHS if path not in paths_of(model) and rng.random() < 0.5]
            model = model | {"options": rng.choice([{"removed": removed}] * 3 + [{"drop_unknown": True}])}
        before = self._stored()
        if rng.random() < 0.1:
            self._query(name, model, before)
        elif rng.random() < 0.05 and name != "0.4.0":
            self._write(name, "table_migrate", model, before, given={})
        else:
            self._change(name, model, before, rng.randrange(RECORDS))

    def finish(self):
        for name in self._programs:
            self._query(name, draw_model(self._rng) | {"forbids": False}, self._stored())
        assert {"kept", "erased as asked", "erased by an old release", "refused to lose"} <= self.seen.keys(), self.seen

    def _stored(self):
        return {(record := json.loads(value))["id"]: record for _, value in self._db.scan(prefix="orders:a")}

    def _query(self, name, model, stored):
        state = self._rng.choice(STATES)
        answer = self._programs[name].call("table_query", model=model, state=state)
        if not (model["forbids"] and answer.error):
            assert answer.result == [number for number in stored if stored[number]["state"] == state], answer

    def _change(self, name, model, before, number):
        rng = self._rng
        changes = {"state": rng.choice(STATES)} | {field: next(self._texts) for field in model["fields"]}
        changes["lines"] = self._edited_lines(model, before.get(number, {}).get("lines", []))
        if number not in before or name == "0.4.0" or rng.random() < 0.4:  # 0.4.0 has no update
            self._write(name, "table_put", model, before, {number: changes}, record=changes | {"id": number})
        else:
            changes = {field: value for field, value in changes.items() if rng.random() < 0.5}
            self._write(name, "table_update", model, before, {number: changes}, number=number, changes=changes)

    def _edited_lines(self, model, stored):
        """Return the lines as a model reads them, after some edits."""
        rng = self._rng
        known = {"sku", "count", *model["line_fields"]}
        lines = [{field: value for field, value in line.items() if field in known} for line in stored]
        # Deleting one line and adding another in its place looks like changing it, and then its fields stay.
        for edit in rng.sample([rng.choice(["add", "add", "delete"]), "change", "move"], rng.randint(1, 3)):
            if edit == "add" and len(lines) < 4:
                lines.append(
                    {"sku": next(self._texts), "count": 1} | {f: next(self._texts) for f in model["line_fields"]}
                )
            elif edit == "delete" and lines:
                lines.remove(rng.choice(lines))
            elif edit == "change" and lines:
                rng.choice(lines)["count"] += 1
            elif edit == "move":
                rng.shuffle(lines)
        return lines

    def _write(self, name, call, model, before, given, **arguments):
        """`given`: by record, the fields that the call sets."""
        answer = self._programs[name].call(call, model=model, **arguments)
        after = self._stored()
        context = name, call, model, arguments, answer, before, after
        if answer.error:
            assert after == before or call == "table_migrate", context
            if name == TODAY and "would lose the fields" in answer.message:
                self.seen["refused to lose"] += 1
            elif name == TODAY and not model["options"]:
                assert self._programs["0.5.0"].call(call, model=model, **arguments).error, context
                self.seen["refused like 0.5.0"] += 1
            return
        for number, record in after.items():
            changes = given.get(number, {})
            facts = facts_in(record)
            assert facts_in(changes).items() <= facts.items(), context
            skus = {None, *(line["sku"] for line in changes.get("lines", record["lines"]))}
            for (path, sku), value in facts_in(before.get(number, {})).items():
                if sku in skus and (path, sku) not in facts_in(changes) and (number in given or not given):
                    verdict = self._verdict(name, model, path, value, facts.get((path, sku)))
                    assert verdict, (path, sku, *context)
                    self.seen[verdict] += 1

    def _verdict(self, name, model, path, old, new):
        """Return why a value that a call did not set may be as it is now; None if it may not."""
        options = model["options"]
        if path in paths_of(model):
            return "unchanged" if new == old else None
        if options.get("drop_unknown") or path in options.get("removed", ()):
            return "erased as asked" if new is None else None
        if new == old:
            return "kept"
        return None if name == TODAY else "erased by an old release"
