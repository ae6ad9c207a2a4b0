"""`eskerctl`: etcdctl's commands over HTTP/JSON. Only the commands that work on files import server
code.

`client` sends requests, `watching` resumes a watch after a disconnect, `load` generates write load,
`options` defines the global flags and `output` the output formats. Most other modules hold one
command group each.
"""
