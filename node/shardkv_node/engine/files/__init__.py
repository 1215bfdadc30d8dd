"""The seam to the disk, and the names of all files.

    vfs               all file access
    filenames         builds and parses every name in a store's directory
    cleanup, threads  delete files in the background; start threads
    damage            how tools report a damaged part of a file

Open files only through a `Vfs`: tests replace it to inject errors and power failures.
"""
