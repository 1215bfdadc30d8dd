"""Runs of rows as columns, and how they are merged.

    columns  a sorted run of rows, with one list for each field
    source   the interface of anything that a merge or a scan can read
    merge    merges sources, for compactions and for scans
    large_values
             limits the memory of a scan

Invariant: sources are passed oldest first, and the newest row of a key hides all others.
"""
