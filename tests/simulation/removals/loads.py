"""The rules of bulk loads, each as the arguments of a `Removal`.

B7 and B9 are about the builder's memory and folder, which no cluster sees. tests/node/test_bulk.py and
tests/shardkv/cli/test_import_bulk.py check those.
"""

from shardkv.control.commands import restore
from shardkv.importing import sources
from shardkv.topology.view import Topology
from shardkv_node.bulk import loading
from shardkv_node.bulk.build import Build

GOOD = "loads_replace_each_other"
BAD = "bad_loads_replace_nothing"

LOAD_REMOVALS = {
    "B1": (BAD, "mixed two attempts", (Build._publish, "os.link(own, path)", "shutil.copy(own, path)")),
    "B2": (
        BAD,
        "An empty load",
        (Build.lay_out, "if not spilled", "if False"),
        (loading._run, "// layout.rows", ""),
    ),
    "B2/expired": (BAD, "An expired load", (loading._check_rows, "if ttl and", "if False and")),
    "B2/unfinished": (BAD, "A partial load", (sources._open_files, "if marks.unfinished and", "if False and")),
    "B3": (BAD, "Repeated keys are accepted", (Build.finish, "not last_wins", "False")),
    "B3/order": (GOOD, "An earlier row has won", (Build.lay_out, "for name in parts", "for name in parts[::-1]")),
    "B4": (GOOD, "the same version", (Build._entries, "self.version", "1")),
    "B5": (GOOD, "skipped many terms", (restore.swap, "elif not term_min and", "elif False and")),
    "B6": (GOOD, "changed an expiry", (loading._write_part, "build.planned_ms", "int(time.time() * 1000)")),
    "B8": (GOOD, "have vanished", (Build._shares, "shard == bisect_right(bounds, piece.high)", "True")),
    "B10": (
        "readers_wait_for_a_long_swap",
        "Readers do not wait",
        (Topology.is_being_replaced, "return document", "return False and document"),
    ),
    "B11": (GOOD, "One shard has most", (Build.lay_out, 'self.partition == "range" and not split_at', "False")),
}
