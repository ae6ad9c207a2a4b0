"""Keeps a member under its quota, and explains what fills it."""
