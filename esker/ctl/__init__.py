"""`eskerctl`: etcdctl's commands over gRPC.

`client` sends requests through `transport`, `watching` resumes a watch after a disconnect, `load`
generates write load, `options` defines the global flags and `output` the output formats. Most other
modules hold one command group each.
"""
