"""Where copies go: the placement of new shards, and the plans that move existing ones."""
