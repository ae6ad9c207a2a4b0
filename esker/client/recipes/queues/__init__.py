"""A queue of jobs that are delivered at least once.

queue        `Queue` and `Job`: what a program calls
work         runs a handler for each job, and drains on shutdown
puts, room   adding jobs in batches; refusing them while the rest still fits
consumer     claims and ends jobs in batches, for all the takers on one loop
backlog      what a consumer knows of the waiting jobs, and its upkeep of them
line         the order in which idle consumers are woken
runs         a batch of claimed jobs, and the transactions that start and end it
inspection   counting, listing, retrying and removing
layout       the keys and their values
"""
