"""The data directory: creating, opening and restoring it, and compacting the database."""
