"""Long-running database maintenance.

operations        defragmentation and hashes
snapshots         prepares the file for `snapshot save`; `converter` is its child process
corruption_check  compares hashes between members and raises the CORRUPT alarm
"""
