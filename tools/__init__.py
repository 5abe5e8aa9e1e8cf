"""Development scripts. They are not part of the distributed package."""
