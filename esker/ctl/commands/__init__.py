"""One module per command group. Each parses, calls the client or a library, and prints.

They do not import each other, and a module is loaded only when one of its commands is used.
"""
