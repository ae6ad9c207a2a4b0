"""Long operations on the database: defragmentation, hashes, snapshots, corruption checks."""
