"""SSTables, the sorted and immutable files of a store. They have nothing to do with the tables of `shardkv.tables`.

    format                        the stored format; read it first
    block, rows_body, large_rows, partition, filter, meta
                                  its parts
    raw, parsed_rows              memory and rows, as the kernels handle them
    writer, output, merger        write one table; write all tables of a job; merge their rows
    block_reuse                   lets a compaction copy large blocks instead of compressing them again
    reader, table_index, packed_index, partition_directory
                                  `SSTable`, an open file, and its index
    scan_blocks, large_blocks     single data blocks for scans, and the keys of large ones without a head
    read_ahead                    what scans fetch next
    kept_cursors                  keeps the places of a page in its runs while it waits
    point_reads, fences, system_calls
                                  find the row of a key, and its block; read that
    lookup, sorted_run, clipped   read several tables, or a part of one
    block_cache, row_cache, open_files, table_files
                                  caches, descriptors, and the deletion of unused files
    totals, read_counts           the number and size of files, and the cost of reads, for reports
    walk                          reads a damaged file for the tools

Invariant: damage raises `Corruption`. It never makes a key look absent.

A change of the format needs a new number, and a golden copy in tests/node/engine/golden/.
"""
