"""Listeners, TLS, and RPCs between members."""
