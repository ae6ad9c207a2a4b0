"""The files that both a member and the tools read and write.

bootstrap     creates or opens a data directory, and checks that the WAL and the database match
restore       creates one from a snapshot file
ownership     gives what root restores to the owner of the directory
verification  checks a stopped member's files, or a snapshot
etcd_files    reads and writes etcd's formats
"""
