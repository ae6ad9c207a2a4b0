"""`eskerctl`: the commands of etcdctl over HTTP/JSON. It is a client. Except for `snapshot
restore`, it imports nothing of the server.

`client` sends calls to members, `watching` continues a watch after its connection breaks, `load`
writes with many connections at once, `options` defines the flags of every command, and `output` the
four formats. Each other file contains one group of commands.
"""
