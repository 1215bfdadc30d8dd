"""`ShardKVChannelLayer`, a channel layer for Django Channels. See docs/web-applications.md.

    format       what is stored
    layer        the interface of Channels, for callers in any event loop
    io_thread    the thread that talks to the cluster, one for each layer and process
    mailboxes    the messages that have reached this process, and the callers that wait for them

Invariants: a message is received at most once. A `receive` that is cancelled loses none.

The tests are in tests/shardkv/contrib/test_channels.py.
"""

from shardkv.contrib.channels.layer import ShardKVChannelLayer

__all__ = ["ShardKVChannelLayer"]
