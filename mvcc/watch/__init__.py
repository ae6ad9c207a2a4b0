"""Watches: every matching event reaches each watcher once, in revision order."""
