"""The queues, schedules and locks in a cluster, for eskerctl, the console and Prometheus.

search    finds them among all the other keys
rows      describes them as plain values, which are also the JSON output
metrics   the figures of the queues, for `eskerctl queue export`
"""
