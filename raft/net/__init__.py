"""The connections between members.

    dialing side                                accepting side

    Peer                                        IncomingHandshake
      ├── Hello ────────────────────────────────►   IDs, a random challenge
      ◄──────────────────────────── HelloReply ──┤   its response, a second challenge, the verdict
      ├── Confirmation ─────────────────────────►   the response to the second challenge
    OutgoingStream                              IncomingStream
      ├── messages, calls, pings ───────────────►
      ◄────────────────────── replies, pongs ────┤

Each member opens one such stream to every peer, plus one connection per snapshot that it sends.
Raft messages are one-way; a call is an RPC that gets a reply.

Every connection starts with the same handshake (`raft.net.handshake`), which shows each side that
the other is a live member of the same cluster. A replayed recording responds to an old challenge,
and is rejected before any of its frames is read. After the handshake, members trust each other.
"""
