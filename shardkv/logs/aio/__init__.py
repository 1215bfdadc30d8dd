"""Logs for asyncio."""
