"""The tools in random order, on the data of layers.py: exports, imports, backups, restores and range deletes.

After each command, every layer passes its verification, and has the items of its model. A command that fails has
changed nothing, or says what it has changed. Each step also states when its command must succeed, so that a tool cannot
pass by refusing everything. To add a command, add a method with `@step`.
"""

import csv
import dataclasses
import re
from collections import Counter

import msgspec

from tests.model.layers import TENANTS, PlainKeys, RandomTable, random_layers
from tests.worlds.commands import forked_command

KEYSPACE = "shop"
STEPS = []
TABLE_FILES = ("csv", "csv", "tsv", "csv.gz", "jsonl", "jsonl.gz", "parquet", "parquet")
MIGRATION = "once"


def step(method):
    STEPS.append(method)
    return method


@dataclasses.dataclass(frozen=True)
class Span:
    start: bytes
    stop: bytes
    words: tuple[str, ...]

    @classmethod
    def of(cls, prefix):
        return cls(prefix, prefix + b"\xff", ("--prefix", prefix.decode()) if prefix else ())

    def __contains__(self, key):
        return self.start <= key < self.stop

    def covers(self, layer):
        return self.start <= layer.prefix and layer.prefix + b"\xff" <= self.stop

    def cuts(self, layer):
        return self.start < layer.prefix + b"\xff" and layer.prefix < self.stop and not self.covers(layer)

    def part_of(self, layer, items):
        if layer.has_parts:
            return {key: item for key, item in items.items() if key in self}
        return items if self.covers(layer) else {}


@dataclasses.dataclass
class Saved:
    """An export or a backup: its file or number, and the items and keys of each layer at that time."""

    name: str
    model: dict
    keys: dict
    span: Span


class PipelineBatch:
    def __init__(self, world, db, directory, random, *, is_cache):
        self.world, self.db, self.directory, self.random, self.is_cache = world, db, directory, random, is_cache
        self.layers = random_layers(random)
        self.tables = [layer for layer in self.layers if isinstance(layer, RandomTable)]
        self.guarded = [layer for layer in self.layers if not isinstance(layer, PlainKeys)]
        self.model = {layer: {} for layer in self.layers}
        self.exports, self.table_exports, self.backups = [], [], []
        self.outcomes = Counter()

    def run(self, steps):
        self.write(40)
        self.back_up()
        for method in steps:
            self.write(self.random.randrange(12))
            method(self)

    def write(self, count):
        for layer in self.random.choices(self.layers + self.tables, k=count):
            layer.write(self.db, self.model[layer], self.random)

    def command(self, *words, must_succeed=True, keyspace=KEYSPACE):
        """Return whether it has succeeded, and keep its output in `printed`."""
        words = [*map(str, words), *(("--keyspace", keyspace) if keyspace else ())]
        timeout = "600" if words[0] == "backup" else "60"  # for the whole command, or for each request
        code, self.printed = forked_command(*words, "--router", self.world.address, "--timeout", timeout)
        print("$ shardkv", *words, f"[{code}]\n{self.printed}")
        self.outcomes[words[1] if words[0] == "backup" else words[0], code == 0] += 1
        assert code == 0 or not must_succeed, "The command has no reason to fail."
        return code == 0

    def check(self, allowed=None):
        """`allowed`: for some layers, the models that they may have now. The others must be unchanged."""
        for layer in self.layers:
            items, choices = layer.read(self.db), (allowed or {}).get(layer, [self.model[layer]])
            assert items == next((each for each in choices if each == items), choices[0]), layer.prefix
            assert layer.is_valid(items), layer.prefix
            layer.verify(self.db)
            self.model[layer] = items
        for table in self.tables:
            if not table.exists(self.db):  # what is left under its name is plain keys
                self.start_over(table)

    def start_over(self, layer):
        self.db.delete_range(prefix=layer.prefix)
        self.model[layer] = {}

    def saved(self, name, span):
        model = {layer: dict(span.part_of(layer, items)) for layer, items in self.model.items()}
        keys = {layer: [key for key in layer.keys(self.db) if key in span] for layer in self.layers}
        return Saved(str(name), model, keys, span)

    def new_file(self, ending):
        return self.directory / f"{self.outcomes.total()}.{ending}"

    def whole_prefix(self):
        return self.random.choice([layer.prefix for layer in self.layers] + [b"t", b"queue:", b"l"])

    def tenant_prefix(self):
        return self.random.choice(self.tables).prefix_of(self.random.choice(TENANTS))

    def any_prefix(self):
        key = self.random.choice([key for key, _ in self.db.scan() if key.isascii()] or [b"t"])
        cut = key[: self.random.randint(1, len(key))]
        return self.random.choice((cut, self.whole_prefix(), self.tenant_prefix()))

    def replaced(self, span, source):
        """Return the models that each layer may have, once `span` has the items of `source`."""
        allowed = {}
        for layer, items in self.model.items():
            if span.cuts(layer) and not layer.has_parts:
                allowed[layer] = [items, source[layer]]
            else:
                outside = {key: items[key] for key in items.keys() - span.part_of(layer, items).keys()}
                allowed[layer] = [outside | span.part_of(layer, source[layer])]
        return allowed

    def cuts_a_layer(self, span):
        return any(span.cuts(layer) for layer in self.guarded)

    @step
    def delete_range(self):
        span = Span.of(self.any_prefix())
        if self.random.random() < 0.3 and (other := self.any_prefix()) != span.start:
            start, stop = sorted((span.start, other))
            span = Span(start, stop, (start.decode(), stop.decode()))
        words = self.random.choice((["delete-range"], ["delete-range", "--rate", 100_000], ["drop-range"]))
        done = self.command(*words, *span.words, "--yes", must_succeed=not self.cuts_a_layer(span))
        self.check(done and self.replaced(span, {layer: {} for layer in self.layers}))

    @step
    def back_up(self):
        if self.is_cache and not any(self.model[layer] for layer in self.guarded):
            return
        self.command("backup", "create", self.directory / "backups", keyspace=None)
        self.backups.append(self.saved(len(self.backups) + 1, Span.of(b"")))

    def restore(self, backup, *words, **options):
        return self.command("backup", "restore", self.directory / "backups", "--id", backup.name, *words, **options)

    @step
    def restore_all(self):
        backup = self.random.choice(self.backups)
        self.restore(backup, "--replace", "--yes")
        self.check(self.replaced(backup.span, backup.model))

    @step
    def restore_any_prefix(self):
        span = Span.of(self.any_prefix())
        self.restore_span(self.random.choice(self.backups), span, must_succeed=not self.cuts_a_layer(span))

    @step
    def undo_a_tenant(self):
        backup, table = self.random.choice(self.backups), self.random.choice(self.tables)
        span = Span.of(table.prefix_of(self.random.choice(TENANTS)))
        self.restore_span(backup, span, must_succeed=table.exists(self.db) and bool(backup.keys[table]))

    def restore_span(self, backup, span, *, must_succeed):
        allowed = self.replaced(span, backup.model)
        duplicates = [table for table in self.tables if not table.is_valid(allowed[table][0])]
        migrations = {table: table.prefix + f"!migration.{MIGRATION}".encode() for table in self.tables}
        is_outdated = any(
            span.cuts(table) and self.db.exists(key) and key not in backup.keys[table]
            for table, key in migrations.items()
        )
        done = self.restore(backup, *span.words, "--yes", must_succeed=must_succeed and not (duplicates or is_outdated))
        if not done and duplicates and duplicates[0].read(self.db) != self.model[duplicates[0]]:
            assert "email" in self.printed, "It has stored duplicates, and must name them."
            for table in duplicates:
                self.start_over(table)
                allowed[table] = [{}]
            done = True
        self.check(done and allowed)

    @step
    def restore_without_naming_a_state(self):
        span = Span.of(self.whole_prefix())
        has_keys = [any(key in span for keys in each.keys.values() for key in keys) for each in self.backups]
        words = ("backup", "restore", self.directory / "backups", *span.words, "--yes")
        done = self.command(*words, must_succeed=has_keys[-1])
        assert not done or has_keys[-1] or not any(has_keys), "It has restored nothing."
        self.check(done and self.replaced(span, self.backups[-1].model))

    @step
    def export_keys(self):
        span = Span.of(self.random.choice((b"", self.whole_prefix(), self.whole_prefix(), self.tenant_prefix())))
        ending = self.random.choice(("jsonl", "jsonl.gz", "lake"))
        file = self.new_file(ending)
        self.command("export", file, *span.words, *(("--format", "parquet") if ending == "lake" else ()))
        self.exports.append(self.saved(file, span))

    @step
    def import_keys(self):
        if not self.exports:
            self.export_keys()
        export = self.random.choice(self.exports)
        touched = [layer for layer in self.layers if export.keys[layer]]
        if self.random.random() < 0.5:
            for layer in touched:
                self.start_over(layer)
        is_safe = not any(export.span.cuts(each) or each.keys(self.db) for each in touched if each in self.guarded)
        if not touched:
            return
        done = self.command("import", export.name, must_succeed=is_safe)
        self.check(done and {layer: [self.model[layer] | export.model[layer]] for layer in touched})

    @step
    def export_table(self, table=None):
        table = table or self.random.choice(self.tables)
        self.db.table(table.table).migrate(lambda record: record, name=MIGRATION)  # it also creates the table
        self.command("table", "export", table.name, file := self.new_file(self.random.choice(TABLE_FILES)))
        self.table_exports.append((table, file, dict(self.model[table])))

    @step
    def move_a_tenant(self):
        table, tenant = self.random.choice(self.tables), self.random.choice(TENANTS)
        records = self.db.table(table.table)
        records.migrate(lambda record: record, name=MIGRATION)
        own = {key: item for key, item in self.model[table].items() if key.startswith(table.prefix_of(tenant))}
        file = self.new_file(self.random.choice(TABLE_FILES))
        assert self.command("table", "export", table.name, tenant, file, must_succeed=bool(own)) == bool(own)
        if not own:  # a tenant without records may be a misspelled one
            return
        assert records.delete_range(tenant) == len(own)
        self.check({table: [{key: item for key, item in self.model[table].items() if key not in own}]})
        self.import_table((table, file, own))
        self.command("table", "verify", table.name, tenant)
        assert f"Checked {len(own)} record" in self.printed

    @step
    def move_a_table(self):
        self.export_table(table := self.random.choice(self.tables))
        records = self.db.table(table.table)
        records.drop()
        self.model[table] = {}
        self.import_table(self.table_exports[-1])
        assert not records.migrate(lambda record: dataclasses.replace(record, note="again"), name=MIGRATION)

    @step
    def import_table(self, export=None):
        if not self.table_exports:
            self.export_table()
        table, file, items = export or self.random.choice(self.table_exports)
        if not table.exists(self.db):
            self.db.table(table.table).migrate()
        before, holders = self.model[table], dict(table.holders(self.model[table]))
        collides = any(holders.get(email, key) != key for email, key in table.holders(items))
        if not self.command("table", "import", table.name, file, must_succeed=not collides):
            found = table.read(self.db)
            assert found == before or re.search(r"(?i)stored|imported", self.printed), "It must say what it has stored."
            items = {key: item for key, item in items.items() if found.get(key) == item}
        self.check({table: [before | items]})

    @step
    def import_some_columns(self):
        table = self.random.choice(self.tables)
        if not table.exists(self.db):
            return
        items = dict(self.model[table])
        with (file := self.new_file("csv")).open("w", newline="") as output:
            rows = csv.writer(output)
            rows.writerow(("tenant", "id", "note"))
            for id in range(3):
                new = table.type(self.random.choice(TENANTS[:2]), id)
                item = items.get(key := table.key_of(new), (msgspec.json.encode(new), None))
                items[key] = (msgspec.json.encode(dataclasses.replace(table.record(item), note="imported")), item[1])
                rows.writerow((new.tenant, id, "imported"))
        self.command("table", "import", table.name, file)
        self.check({table: [items]})
