"""`shardkv table`: reads, checks, imports and exports tables by their stored definitions. See docs/tables.md.

    commands   the commands and their options
    catalog    finds the tables of a keyspace
    cells      converts between the text of a cell or an argument, and a value of a field
    loading    the records of a file
    saving     writes records as JSON lines or CSV

Invariant: an import stores a value with the kind that the application reads, or stops at its line. It never guesses.

The tests are in tests/shardkv/tables/test_command.py.
"""
