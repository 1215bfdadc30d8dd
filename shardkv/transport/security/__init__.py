"""Rights, password hashes and certificates. The modules of `transport` apply them. See docs/security.md.

    access        the right that each admin command needs, and what the grants of a user allow
    credentials   the hashes of tokens and passwords
    certificates  creates a certificate authority, and issues certificates

Invariant: an admin command without an entry in access.py is for the cluster's owner alone. So is an operation
without one in shardkv/wire/operations.py.

tests/security/test_every_right.py tries each operation with each right, and fails until a new one is listed there.
"""
