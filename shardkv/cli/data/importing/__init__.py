"""`shardkv import`: stores the rows of a file, or the strings of a Redis. See docs/operations.md.

    command                       the options, and the loop over the batches of a single text file
    checkpoint                    its progress file for --resume
    in_tasks                      all other imports of files, and --bulk
    redis_import, redis_progress  the same for a Redis
    redis_source, redis_server, redis_replies, redis_url, redis_tls
                                  read from that Redis

shardkv/importing reads the files. Invariant: progress counts only acknowledged rows.

The tests are tests/shardkv/cli/test_import_*.py.
"""
