"""Tables: typed records with indexes, on ordinary keys. TABLES.md has the stored format and the rules.

Without I/O:

    keys         keys of several parts that sort as their tuples do
    records      the JSON of dataclasses, msgspec structs and pydantic models
    definition   what is stored about a table, and the keys of its records and index entries
    schema       a checked declaration, and how it compares with the stored definition
    table        `Table`, a program's declaration
    queries      the range of a query, and its page tokens
    reports      what `verify` and long operations report

With I/O, in `aio`; `python -m tests.make_client` generates their twins in `blocking`:

    definitions  a client's copy of the stored definition
    writes       a put or delete, with its index entries
    upkeep       adding, dropping and verifying indexes
    client       the objects that `db.table` and `tx.table` return
"""
