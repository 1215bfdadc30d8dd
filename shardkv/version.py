"""The version of shardkv, in a module that every layer may import."""

__version__ = "0.11.0"
