"""`shardkv import`: stores the rows of a file, or the strings of a Redis. See docs/operations.md.

    command                       the options, and the loop over batches
    reader                        detects the format of a file, and passes it through the next four lines
    decoding, lines               bytes to text, with the position that errors name
    json_records, table, header   text to records, from JSON, CSV or TSV
    rows, padding, repeated_keys  records to keys and values
    blocks                        the same for many ordinary records at once
    storing, checkpoint           store the batches; the progress file for --resume
    redis_import, redis_progress  the same for a Redis
    redis_source, redis_server, redis_replies, redis_url, redis_tls
                                  read from that Redis

Invariants: a record is stored exactly, or rejected with its line. Progress counts only acknowledged rows.

The tests are tests/shardkv/cli/test_import_*.py.
"""
