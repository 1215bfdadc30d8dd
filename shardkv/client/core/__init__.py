"""What both clients decide, without I/O."""
