"""The commands that read and write keys.

    key_commands, ranges            `put`, `get` and the others for single keys; `scan`, `count` and `delete-range`
    drop_range                      `drop-range`
    watch, queues, job_texts        `watch` and `queue`
    tables                          `table`
    export, importing               `export` and `import`
    export_names                    the format and compression that the name of an export promises
    workers                         the processes of --jobs, and --dask
    export_parquet, outages         `export --format parquet`; how exports wait for the cluster
    lock, lock_guard                `lock`, and the process that ends its command before the lock expires
    shell, shell_line               `shell`
    bench, bench_peer               `bench`

`shardkv.cli` says how to change a command. Print stored bytes only through ../terminal.py.
"""
