"""The scripts of libraries that every client may run under `lua = "owner"`, by their SHA-1. Pure.

Each runs a few fixed commands on its one key, with the caller's rights, and never treats an argument as code. Read a
script before you add it. The tests compare this list with the installed libraries.
"""

KNOWN_SCRIPTS = frozenset(
    [
        # The lock of redis-py, blocking and asyncio
        b"c3f8721cbb97f72bc19e972846bd7aaf91901658",  # release; 3.5 to 8.2
        b"a4e8783852e6b949f9ef3a97212805108459a890",  # extend; 3.5 to 6.4
        b"f335028e570b0f7f958d558097d9857b8dd9b09b",  # extend; 8.2
        b"1cac51482acf5858da00f6d685d68f886cd6b6b2",  # reacquire; 3.5 to 6.4
        b"86adac77e1e4eac7090cbbe12386ad98a2b4124c",  # reacquire; 8.2
        # The `incr` and `decr` of django-redis 5.0 to 7.0
        b"f4a7da3e5d8ea3b46642af08427151cae0190400",  # if the key exists
        b"4d15273b16b10c15e1d9202cbe93c959ab7d250b",  # with ignore_key_check
    ]
)
