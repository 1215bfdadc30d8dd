"""A workload derived from TPC-C: its five transactions in the standard mix, without think times, on less data.

    data          the tables, their first rows, and the inputs of the transactions
    business      the transactions on shardkv
    layouts       the rows as plain keys, or in tables
    sql           the transactions on PostgreSQL
    conditions    what must hold afterward

Its figures are not TPC-C results. All stores keep the three busy counters apart from their rows.
"""
