"""Which errors a loop that runs for the life of its program has to wait out."""

from shardkv.errors import StorageError, TryAgain, will_pass


def is_outage(error: BaseException) -> bool:
    """Return whether an error passes, or an operator can end it without a change of the program or its data.

    The latter are a full keyspace, a read-only cluster, and a disk that fails. The subclasses of StorageError that are
    no TryAgain stay: damage, or a format that is too new.
    """
    return will_pass(error) or isinstance(error, TryAgain) or type(error) is StorageError
