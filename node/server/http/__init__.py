"""HTTP/1.1: the JSON API, WebSockets, health, metrics and the console."""
