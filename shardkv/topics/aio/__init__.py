"""Topics for asyncio."""
