"""Locks, queues and the like. They use only the public methods of `KeyClient`, as a user could.

locks, contenders      locks, semaphores and elections; the keys of those who want one
leading, ticks         campaigning in the background; a holder's schedule
schedules              when ticks fall, and what is stored about them
updates                read-modify-write
expiry, presence       keys that expire; a key that is written again after a loss
queues/                job queues
batches                lets concurrent updates, or puts to a queue, share a transaction
mirrors                a local copy of some keys
mirror_follower        keeps it current, and confirms that it is
mirror_content         its values, and snapshots of them
"""
