"""Tests of what surrounds a release: the lock, the workflows, the site and the release notes."""
