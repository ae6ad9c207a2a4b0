"""The API's messages and errors, and the gRPC status of each error."""
