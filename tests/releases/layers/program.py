"""A program of any release: `program.py ADDRESS KEYSPACE`. Each line of input is `[call, arguments]`.

It answers with a line that has `result`, and the class and `message` of an `error` of shardkv.
"""

import json
import sys
from dataclasses import field, make_dataclass
from functools import cache

import msgspec

from shardkv import Client, ShardKVError, Table


@cache
def declare(model_json):
    """Return the table of a model, and the class of its lines. `table_model.draw_model` describes a model."""
    model = json.loads(model_json)
    line_fields = [("sku", str), ("count", int), *((name, str, "") for name in model["line_fields"])]
    if model["forbids"]:
        line = msgspec.defstruct("Line", line_fields, forbid_unknown_fields=True)
    else:
        line = make_dataclass("Line", line_fields)
    state = ("state", str, "open") if model["has_default"] else ("state", str)
    lines = ("lines", list[line], field(default_factory=list))
    order = make_dataclass("Order", [("id", int), state, lines, *((name, str, "") for name in model["fields"])])
    return Table("orders", order, key="id", indexes={"state": "state"}, **model["options"]), line


def table_put(db, model, record):
    table, _ = declare(json.dumps(model))
    db.table(table).put(msgspec.convert(record, table.record_type))


def table_update(db, model, number, changes):
    table, line = declare(json.dumps(model))
    if "lines" in changes:
        changes["lines"] = msgspec.convert(changes["lines"], list[line])
    db.table(table).update(number, **changes)


def table_migrate(db, model):
    db.table(declare(json.dumps(model))[0]).migrate()


def table_query(db, model, state):
    return [order.id for order in db.table(declare(json.dumps(model))[0]).index("state").scan(state)]


def queue_put(db, payload, options):
    return db.queue("jobs").put(payload, **options)


def queue_work(db, ending):
    """Take one job, and end it in this way. Returns its id and payload."""
    job = db.queue("jobs", max_attempts=None, backoff=0).take()
    if job is None:
        return None
    getattr(job, ending)(*["It has failed."] * (ending == "fail"))
    return job.id, job.payload


CALLS = {call.__name__: call for call in (table_put, table_update, table_migrate, table_query, queue_put, queue_work)}


def main(address, keyspace):
    with Client(address, keyspace=keyspace, timeout=60) as db:
        for line in sys.stdin:
            call, arguments = json.loads(line)
            answer = {"result": None, "error": None, "message": ""}
            try:
                answer["result"] = CALLS[call](db, **arguments)
            except ShardKVError as error:
                answer |= {"error": type(error).__name__, "message": error.message}
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
