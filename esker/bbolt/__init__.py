"""Reads and writes the file format of bbolt, etcd's storage engine.

A file consists of fixed-size pages, usually 4096 bytes. All integers are little-endian.

    page 0, 1      meta: page size, root, page count, transaction ID, checksum
    other pages    branch: the first key and page number of each child
                   leaf: keys and values
                   freelist: the numbers of unused pages

A page holds a header, an array of elements, and then the keys and values. Each element stores the
offset from its own first byte to its key, so it can be read on its own:

    header            page number 8 | kind 2 | count 2 | overflow 4
    leaf element      flags 4 | offset 4 | key length 4 | value length 4
    branch element    offset 4 | key length 4 | page number 8

An oversized page spills into the next `overflow` pages. A **bucket** is a table: a B+tree sorted by
key. The file's root is itself a bucket, which maps the names of the others to their root pages. A
small bucket has no pages of its own; its single leaf follows its header as an *inline page*.

A transaction writes modified pages to free space and then overwrites one of the two meta pages. The
meta page with the higher transaction ID is current, unless its checksum is wrong. No other pages
have checksums.
"""
