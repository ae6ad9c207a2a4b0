"""Holds esker-client's copy of the package `esker`."""


def hook_folders() -> list[str]:
    """Tell PyInstaller where the hook is."""
    return list(__path__)
