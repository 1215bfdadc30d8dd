"""The operating system and the installation: system calls, files, forks, extras and compiled modules."""
