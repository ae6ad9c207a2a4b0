"""Converts messages to protobuf. `node.codec` adds what only a member needs, such as JSON."""
