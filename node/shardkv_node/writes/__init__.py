"""The way of a write through a node: from its frame, past the claims of transactions, into a group commit."""
