"""The operations that recipes are built from. Recipes import only the names below.

client       the methods: keys, transactions, and the constructors of everything else here
claims       a key on a lease that stands for a right, such as a lock
receipts     transactions that are applied exactly once
fence        makes a block's writes conditional on its claims
sessions     keeps one lease alive for a block, and interrupts the block if it is lost
leases       owns all leases: grants, reuses and revokes them
watch        a watch that resumes after a failure
ranges       reads any number of keys at one revision
"""

from esker.client.keys.claims import Claim, Part
from esker.client.keys.client import KeyClient
from esker.client.keys.ranges import Range
from esker.client.keys.sessions import Lease
from esker.client.keys.watch import Watch

__all__ = ["Claim", "KeyClient", "Lease", "Part", "Range", "Watch"]
