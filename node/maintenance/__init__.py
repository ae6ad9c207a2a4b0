"""Long-running database maintenance.

operations        defragmentation, hashes, and copies for `snapshot save`
corruption_check  compares hashes between members and raises the CORRUPT alarm
"""
