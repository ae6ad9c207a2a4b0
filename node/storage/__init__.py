"""What only a member does with its data directory. The formats are in `node.files`.

adoption       replaces etcd's files with esker's
compactor      deletes compacted revisions in the background
damage         keeps damaged files
file_guard     stops the member if its files are moved or deleted
map_size       sizes LMDB's map, and limits the quota to what fits in it
peer_snapshot  copies the database for a lagging peer
"""
