"""The figures of `eskerctl top`, which a member counts from calls and eskerctl from a watch."""
