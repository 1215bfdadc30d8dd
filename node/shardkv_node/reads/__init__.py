"""The way of a read through a node: the gate that it must pass, its rows, and calls that take many steps."""
