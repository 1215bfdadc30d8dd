"""`python -m shardkv` is the `shardkv` command."""

import sys

from shardkv.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
