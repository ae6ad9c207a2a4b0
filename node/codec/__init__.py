"""Encodes and decodes the API's messages as JSON and as protobuf."""
