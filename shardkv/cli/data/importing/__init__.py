"""`shardkv import`: stores the rows of a file, or the strings of a Redis. See docs/import-and-export.md.

    command       the options
    files         what an import of files asks and prints
    redis_import  the same for a Redis

shardkv/importing does the work.

The tests are tests/shardkv/cli/test_import_*.py.
"""
