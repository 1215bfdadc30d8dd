"""The parts of tables that call a store, written for asyncio."""
