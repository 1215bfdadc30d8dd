"""Searches one scope. It needs a process of its own, since it caches decisions, and may take 900 MB."""

import argparse
import gc
import os
from contextlib import ExitStack

from shardkv.control.shards import replicas
from tests.node.replication.membership.scopes import FIXES, SCOPES
from tests.node.replication.membership.search import Exploration
from tests.worlds.edits import apply_edits


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scope", choices=SCOPES)
    parser.add_argument("--without", choices=FIXES, help="remove this fix, and stop at its finding")
    options, expected, code = parser.parse_args(), None, 0
    if options.without:
        _, expected, *edits = FIXES[options.without]
        unchecked = replicas.check_members, "name = f", "return f"  # the model must see the harm itself
        apply_edits(ExitStack(), [*edits, unchecked])
    gc.disable()
    exploration = Exploration(SCOPES[options.scope])
    for kind, trace in exploration.findings():
        print(f"{kind}\n{trace}")
        code = 1
        if kind == expected:
            break
    print(len(exploration.states), "states", flush=True)
    os._exit(code)  # freeing the states takes seconds


if __name__ == "__main__":
    main()
