"""Finds out who changed a key, from the members' audit logs. docs/audit-log.md has their format.

    files ──► lines ──► history ──► answer

lines       reads plain and compressed files
history     collects one key's changes, and the revisions that no line accounts for
calls       infers changes from the logs of 0.4.0, which has only lines about calls
answer      puts the histories in order, and decides whether the last change is known
"""
