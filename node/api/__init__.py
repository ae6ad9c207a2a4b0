"""The API's vocabulary: every message, every error, and the gRPC status of each error."""
