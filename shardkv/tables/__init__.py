"""Tables: typed records with indexes, on ordinary keys. TABLES.md has the stored format and the rules.

Without I/O:

    keys                 keys of several parts that sort as their tuples do
    fences               the keys by which every shard notices a change of the indexes
    records              the JSON of dataclasses, msgspec structs and pydantic models
    shapes               the fields of a record type, at all depths
    field_transforms     what can make a type read a field as something other than its JSON
    json_forms           the JSON that a field's lists and nested classes can be read from
    history              the record types that have written to a table
    unknown_fields       carries the fields that a type lacks from a stored record into the new one
    former_names         keeps the index of a renamed field complete
    definition           what is stored about a table, and the keys of its records and index entries
    field_paths          the nested, listed and case-folded fields of indexes
    time_zones           the times in keys, with or without a zone
    schema               a checked declaration, and how it compares with the stored definition
    table                `Table`, a program's declaration
    untyped              a table as its stored definition declares it, for `shardkv table`
    checks               compares a record with the indexes
    write_plan           what a stored definition means for the writes of a declaration
    kept_fields          decides which unknown fields a put keeps
    queries              the range of a query, and its page tokens
    index_mismatches     a client's memory of the records that it reads differently than an index
    reports              what `verify` and long operations report

With I/O, in `aio`; `python -m tests.make_client` generates their twins in `blocking`:

    definitions          a client's copy of the stored definition
    pending_validations  name the records that another program must compare; `validation_feed` finds the new ones
    index_validation     finds the records that this program reads differently than an index has them
    time_zones           keeps times with and without a zone apart
    unready_unique       keeps duplicates out of a unique index that is not ready
    writes               a put, update or delete, with its index entries
    inserts              stores new records without a read
    scans                the iterator of a query
    steps                goes through a live table
    audit                compares records with their entries, and repairs those; `verify`
    ddl                  adding and dropping indexes, and dropping a table
    upgrade              from format 1 to format 2
    bulk                 `load`, `delete_range` and `migrate`
    client               the objects that `db.table` and `tx.table` return

For imports, restores and deletes of ranges:

    ownership            which keys a table owns; repairs its indexes after plain writes
"""
