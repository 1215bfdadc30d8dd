"""Load for benchmarks: requests that are encoded beforehand, and a driver cheap enough to keep a server busy.

    load, workloads              a load and its figures; which key comes next
    exchange, frames, resp       the requests and their expected replies, for each protocol
    generator, driver            run one load
    histogram, cpu               measure latency and CPU time
    subprocess_runner, __main__  run it in a process of its own

Invariant: an error or a wrong reply never counts as an answer. The tests are in tests/shardkv/cli/loadgen/.
"""
