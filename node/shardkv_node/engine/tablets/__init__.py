"""Tablets: the data of one shard, which consists of memtables and levels of tables.

    tablet           the parts of a tablet, and reads from them
    read_view, gets  what a get reads, and how; any thread may use them
    pages            a page of a scan over several tablets
    scans, cursors   fill a page row by row
    empty_ranges     ranges without live rows, which scans skip
    size, dead_rows  estimates of its size, and of the space that a merge would free
    live_rows        an estimate of its size without dead rows

Invariant: a newer part hides the rows of older ones, so a read stops at the first part that has the key.
"""
