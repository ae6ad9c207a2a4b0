"""A site that takes orders, and ships them in a task."""
