"""Other projects' programs, unmodified, with esker in the place of etcd."""
