"""Authentication: passwords, tokens, and identifying the user behind a request."""
