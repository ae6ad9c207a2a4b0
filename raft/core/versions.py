"""The protocol versions of this build. docs/installation.md has the policy.

One number covers everything that members exchange: messages, calls, log entries and snapshots.
`tests/unit/formats.txt` records the version in which each of them appeared.
"""

PROTOCOL_VERSION = 6
"""The newest version that this build speaks."""
OLDEST_PEER_VERSION = 5
"""The oldest version that a peer may speak. It must include the previous release."""
