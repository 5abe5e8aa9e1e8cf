"""Test helpers: Redis servers, workers, and a project whose tasks log what they do."""
