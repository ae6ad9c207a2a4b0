"""Long-running database maintenance.

operations        defragmentation and hashes
snapshots         converts the database while a client downloads it
corruption_check  compares hashes between members and raises the CORRUPT alarm
"""
