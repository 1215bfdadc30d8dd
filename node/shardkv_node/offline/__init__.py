"""Commands that work on the directories of stopped nodes. See docs/store-tools.md.

    store_command  `shardkv store`; the work is done in ../engine/tools/
    meta_rebuild   `shardkv meta rebuild`; the decisions are in `shardkv.control.recovery`

Invariant: a rebuild keeps the metadata store that it replaces.

See tests/node/test_meta_rebuild.py and tests/node/engine/tools/.
"""
