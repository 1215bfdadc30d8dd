"""The admin commands that change a cluster."""
