"""The parts of the API that only a member has. The messages and RPCs are in `esker.protocol`."""
