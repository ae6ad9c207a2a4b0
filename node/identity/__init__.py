"""Who a member is: how it starts, joins and recovers. node/identity/README.md has the rules.

description  what each process says about itself
facts        the inputs: the flags, the files, and those descriptions
decide       the one table that turns them into an action
advice       what the member tells its operator about that
survey       asks the peers, before Raft runs and afterwards
spec         reads the cluster spec
directory    finds out what the data directory holds
birth        gives its files a new origin
start        carries the decisions out
recover      has the running members rebuild their cluster, for `esker recover`
"""
