"""Makes stored values readable: Kubernetes objects, JSON and text.

    bytes ──► decode ──► dicts and lists ──┬─► render: YAML, JSON or text ─────┬─► hide contents
              values.py, protobuf.py,      └─► compare: which fields, by whom ─┘   secrets.py
              cbor.py

Values come from any client, so nothing here raises on bad input, and the work per value is bounded.
A value that is malformed, too deeply nested or too complex counts as opaque bytes.
"""
