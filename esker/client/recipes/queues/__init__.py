"""A queue of jobs that are delivered at least once. ARCHITECTURE.md follows one through its life.

    queue                    `Queue`: what a program calls
    producer, backpressure   adding jobs in batches; refusing them while the rest still fits
    worker, processes        running handlers, and stopping; the pool of child processes
    attempts                 `Job`, and the block in which a handler has one
    consumer, line           executing the planner's steps; waiting for a job among idle consumers
    recovery                 giving back the jobs of a consumer that is gone
    inspection, lookup       counting and listing jobs; finding, retrying and removing one
    scans                    reading many keys across compactions
    migration                the jobs that earlier releases have stored

These do no I/O:

    planner, backlog         what a consumer does next; what it knows of the waiting jobs
    transactions, outcomes   how jobs are added, claimed and ended; what becomes of a job
    layout, records          the keys; their values

A *handler* is the code that does one job at a time: a function given to `work`, or the block of
`take`. A *consumer* claims jobs for several handlers, under one lease. A *run* is the batch of jobs
that one transaction has claimed.
"""
