"""The apps of the tour, one in each module."""
