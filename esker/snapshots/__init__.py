"""Work on snapshot files and stopped members, for esker and etcd.

A snapshot is in etcd's format: a bbolt file followed by its SHA-256 digest. Whatever reads a file
also accepts LMDB's format, which a member's own database has.

    download          chooses a member, and saves its snapshot
    files             checks and summarizes a file
    file_hash         the hash that a member with this data would report
    restored_member   appends changes to a data directory that has never been started
"""
