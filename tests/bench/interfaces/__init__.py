"""The CPU time of what users do, through the interfaces that they call, beside what they would pick instead.

    __main__                                     the command
    comparison                                   takes turns between the sides, and makes the table
    side                                         the process that runs one store and its caller
    turns                                        what a turn is, and how it is timed
    rows                                         the list of rows
    orders                                       the data, as records, documents, keys and files
    stores                                       each store, with its client, its command and its loaded data
    commands, files, calls, layers, redis_port   the rows, by interface

To add a row, write a function for shardkv and one for its peer. Each takes its store and returns a `Turn`. Use
only what is public in shardkv, since the functions also run on other releases.
"""
