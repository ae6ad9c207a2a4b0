"""What the client needs from Python and the system. Nothing here knows about the cluster.

forks         finds state by process and event loop
background    the event loop on which blocking calls run
uwsgi_master  pauses that loop where uWSGI forks
threads       starts and wakes threads, also under gevent
termination   lets work wind down on SIGTERM
fork_server   forks the children of a process pool, and ends them with their parent
seams         the clock and the randomness, which the simulation replaces
backoff       the pauses between retries
"""
