"""What a member and `eskerctl ui` both need to serve browsers. Only `origins` avoids aiohttp."""
