"""`eskerctl`: etcdctl's commands and esker's own, on top of `esker.client`.

__main__   the entry point
cli        the list of commands, and errors as messages and exit codes
commands/  one module per command group
views/     output that is long or shared
ui/        the web console for etcd or a file
output     the formats of `-w`
options    the global flags, the client that they describe, and shared arguments
parsing    the command line as etcdctl reads it, and the help pages
"""
