"""The API's services. Each method takes a typed request and produces a response or a stream."""
