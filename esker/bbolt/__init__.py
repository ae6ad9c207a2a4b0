"""Reads and writes the files of bbolt, the database in which etcd stores its data.

A file consists of pages of equal size, usually 4096 bytes. All numbers are little-endian.

    page 0, 1      meta: the page size, the root, the number of pages, the transaction, a checksum
    other pages    branch: the first key and the number of each child page
                   leaf: keys with their values
                   freelist: the numbers of the pages that are not in use

Each page begins with a header. The elements follow it, and then the keys and values. An element has
the distance from its own first byte to its key, so it can be read without the other elements:

    header            page number 8 | kind 2 | count 2 | overflow 4
    leaf element      flags 4 | distance 4 | key length 4 | value length 4
    branch element    distance 4 | key length 4 | page number 8

A page that is too large continues in the `overflow` pages after it. A **bucket** is a table: a tree
of branches and leaves, sorted by key. The root of the file is a bucket, too. Its keys are the names
of the other buckets, and its values are their root pages. A small bucket has no pages of its own.
Its only leaf follows the bucket's header in the root, as an *inline page*.

A transaction writes changed pages to free places, and then one of the two meta pages. So the meta
page with the higher number of a transaction is the current one. If its checksum is wrong, the other
one is used. Only the meta pages have checksums.
"""
