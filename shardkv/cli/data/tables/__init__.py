"""`shardkv table`: reads, checks, imports and exports tables by their stored definitions. See docs/tables.md.

    commands   the commands and their options
    catalog    finds the tables of a keyspace
    exporting  one export, with the file beside it
    saving     writes records as JSON lines or CSV

shardkv/importing/records.py builds the records of an import.

The tests are in tests/shardkv/tables/test_command.py and test_round_trip.py.
"""
