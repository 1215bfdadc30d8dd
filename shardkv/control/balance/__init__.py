"""What the controller starts automatically: moves, splits and merges."""
