"""The parts of queues that call a store, written for asyncio."""
