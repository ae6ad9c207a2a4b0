"""The durable backend, on LMDB. Start with `backend.py`, which maps out the other modules."""
