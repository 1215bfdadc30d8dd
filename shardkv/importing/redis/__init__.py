"""The strings of a running Redis as the input of an import. It needs the extra `redis`.

    copying            `copy_redis`, and the part that it stores
    progress           the position in the scan, and its file
    source, server     read the keys; judge whether the server has shown all of them
    url                the address and the login, as redis-py reads them

The tests are tests/shardkv/cli/test_import_redis*.py.
"""
