"""The error of this package, apart from those of the client and the backup."""


class UndoError(Exception):
    """The point to go back to is not available. The message says what to do instead."""
