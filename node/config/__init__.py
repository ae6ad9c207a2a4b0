"""A member's configuration: etcd's flags, environment variables and config files.

    settings    NodeConfig, with one field per flag
    load        the entry point: reads `sources`, parses with `values`, checks with `validate`
    etcd_flags  etcd flags that esker ignores, and aliases
    usage       `esker --help` and docs/settings.md

`ciphers`, `jwt_option` and `peer_urls` each handle one kind of value.
"""
