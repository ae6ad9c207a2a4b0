"""The migrations of `esker.django`."""
