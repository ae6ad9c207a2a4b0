"""Sizes, durations and quantiles, which a member and the tools must report alike."""
