"""Authentication on one member. Users and roles are replicated state, in `node.apply.auth_store`.

access     identifies the user behind a request, and authorizes reads
tokens     simple tokens (the default)
jwt        JSON Web Tokens
passwords  bcrypt, in worker threads
"""
