"""The error of the libraries below eskerctl, apart from those of the client and the file system."""


class ToolError(Exception):
    """A file is unusable, or a tool cannot do what was asked for another reason.

    The message says why, and what to do. eskerctl prints it and exits with status 1.
    """
