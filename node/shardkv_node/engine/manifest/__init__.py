"""The manifest, which lists the files of a store, and recovery.

    manifest       the stored format: a log of edits
    identity       the id that tells a new store from one that has lost its files
    recovery       opens a store

Invariants: an edit is synced before anything depends on it. Recovery can be interrupted and repeated; if it finds
damage, it changes nothing.
"""
