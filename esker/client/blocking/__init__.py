"""The blocking client: the asyncio one, on an event loop in a background thread.

Leases are therefore renewed, and pings answered, whatever the calling thread is doing. Nothing here
knows about the protocol; each method only carries a call over to that loop.

client, key_client       `BlockingClient`, and its base without the recipes
recipes, keys, queues    the twins of the objects that it returns
handlers                 runs the handler of `work` in threads or child processes
twins                    turns an asyncio method into a blocking one
"""
