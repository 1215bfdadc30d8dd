"""Commands that work on the directories of stopped nodes."""
