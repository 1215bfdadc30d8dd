"""What the node, router and metadata programs share: their configuration, options, start and log."""
