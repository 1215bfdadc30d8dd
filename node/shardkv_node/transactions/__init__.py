"""The node's side of transactions. TRANSACTIONS.md has the protocol and its rules."""
