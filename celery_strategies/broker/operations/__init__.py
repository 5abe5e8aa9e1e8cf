"""What operators need of Redis: queries, browsing, editing, the audit log and diagnostics."""
