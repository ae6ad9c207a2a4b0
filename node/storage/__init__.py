"""The data directory.

bootstrap          creates or opens it, and checks that the WAL and the database match
restore            creates it from a snapshot file; `etcd_files` converts etcd's format
force_new_cluster  recovers from permanent quorum loss
compactor          deletes compacted revisions in the background
map_size           sizes LMDB's map, and limits the quota to what fits in it
peer_snapshot      copies the database for a lagging peer
damage             keeps damaged files; `divergence` keeps a member with conflicting data down
file_guard         stops the member if its files are moved or deleted
"""
