"""Each module is a management command."""
