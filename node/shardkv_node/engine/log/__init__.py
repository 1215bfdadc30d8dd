"""The write-ahead log: format, writer, reader, syncing.

    format, entries            the stored format of a segment, and of the payload of a group
    writer, syncer, store_log  append groups, sync them, and start new segments
    reader, row_runs           read a segment, and tell a torn tail from damage

Invariant: a segment is synced before the next one is created, so only the last one can have a torn tail.
"""
